/**
 * A day of history in rings of half-hour slots. A slot knows which half hour it is for, and is replaced only when its place is needed, so a
 * clock that jumps and comes back costs one slot. Durations come from the monotonic clock.
 */
import type { Uptime } from './schemas.ts'

export const SLOT_MS = 30 * 60_000
const SLOTS = 48
/** Per network, so that one cannot crowd out another. */
export const SERVICES_MAX = 200

/** Two sums for the half hour with this number: up and watched milliseconds, or bytes in and out. */
type Slot = [number: number, first: number, second: number]
type Ring = (Slot | null)[]
/** `isUp` is the last known state. */
type Service = { ring: Ring; isUp: boolean; changedMs: number | null }

/** A service that exists now. `network` is a hex id. */
export type Seen = { network: string; name: string; isUp: boolean }
/** The byte counts are totals since the agent started. */
export type Sample = { services: readonly Seen[]; inBytes: number; outBytes: number; wallMs: number; steadyMs: number }
export type Saved = { traffic: Ring; networks: [id: string, services: [name: string, Service][]][] }

export class History {
  readonly #traffic: Ring
  readonly #networks: Map<string, Map<string, Service>>
  /** The services of the last sample. */
  #watched = new Set<Service>()
  #last: Sample | undefined

  constructor({ traffic, networks }: Saved = { traffic: [], networks: [] }) {
    this.#traffic = traffic
    this.#networks = new Map(networks.map(([id, services]) => [id, new Map(services)]))
  }

  get saved(): Saved {
    return { traffic: this.#traffic, networks: Array.from(this.#networks, ([id, services]) => [id, [...services]]) }
  }

  /** The time since the last sample counts towards the state that was seen then. */
  add(sample: Sample): void {
    const { wallMs, steadyMs, inBytes, outBytes } = sample
    const last = this.#last ?? { steadyMs, inBytes: 0, outBytes: 0 }
    const slot = slotOf(wallMs)
    const elapsedMs = Math.round(steadyMs - last.steadyMs)
    for (const { ring, isUp } of this.#watched) addTo(ring, slot, isUp ? elapsedMs : 0, elapsedMs)
    if (inBytes > last.inBytes || outBytes > last.outBytes)
      addTo(this.#traffic, slot, inBytes - last.inBytes, outBytes - last.outBytes)
    this.#last = sample

    const known = sample.services.flatMap(({ network, name }) => this.#networks.get(network)?.get(name) ?? [])
    this.#watched = new Set(known)
    for (const seen of sample.services) {
      const service = this.#networks.get(seen.network)?.get(seen.name) ?? this.#begin(seen)
      if (service === undefined) continue
      if (service.isUp !== seen.isUp) service.changedMs = wallMs
      service.isUp = seen.isUp
      this.#watched.add(service)
    }
  }

  forget(network: string): void {
    this.#networks.delete(network)
  }

  /** Networks are given by their ids. */
  view(wallMs: number): Required<Omit<Uptime, 'changes'>> {
    const first = slotOf(wallMs) - SLOTS + 1
    const dayOf = (ring: Ring) => Array.from({ length: SLOTS }, (_, nth) => slotIn(ring, first + nth))
    const services = [...this.#networks].flatMap(([network, all]) =>
      [...all].flatMap(([name, service]) => {
        const day = dayOf(service.ring)
        const sum = (at: 1 | 2) => day.reduce((total, slot) => total + slot[at], 0)
        const availability = shareOf(sum(1), sum(2))
        if (availability === null && !this.#watched.has(service)) return []
        const slots = day.map(([, upMs, watchedMs]) => shareOf(upMs, watchedMs))
        const { changedMs, isUp } = service
        const changedAt = changedMs === null ? null : new Date(Math.min(changedMs, wallMs)).toISOString()
        return { network, name, slots, availability, changedAt, isUp }
      }),
    )
    const traffic = dayOf(this.#traffic)
    return {
      slotSeconds: SLOT_MS / 1_000,
      startsAt: new Date(first * SLOT_MS).toISOString(),
      services,
      traffic: { inBytes: traffic.map((slot) => slot[1]), outBytes: traffic.map((slot) => slot[2]) },
    }
  }

  /** A full network makes room only by dropping a service that no longer exists. */
  #begin({ network, name, isUp }: Seen): Service | undefined {
    const all = this.#networks.get(network) ?? new Map<string, Service>()
    this.#networks.set(network, all)
    if (all.size >= SERVICES_MAX) {
      const [gone] = all.entries().find(([, service]) => !this.#watched.has(service)) ?? []
      if (gone === undefined) return undefined
      all.delete(gone)
    }
    const service = { ring: [], isUp, changedMs: null }
    all.set(name, service)
    return service
  }
}

export function slotOf(wallMs: number): number {
  return Math.floor(wallMs / SLOT_MS)
}

function slotIn(ring: Ring, number: number): Slot {
  const slot = ring[number % SLOTS]
  return slot?.[0] === number ? slot : [number, 0, 0]
}

function addTo(ring: Ring, number: number, first: number, second: number): void {
  const slot = slotIn(ring, number)
  ring[number % SLOTS] = [number, slot[1] + first, slot[2] + second]
}

function shareOf(upMs: number, watchedMs: number): number | null {
  // Rounded down, so that an outage never shows as 1.
  return watchedMs === 0 ? null : Math.floor((upMs / watchedMs) * 10_000) / 10_000
}
