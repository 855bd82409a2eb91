/**
 * Remembers which services each other member offers, so that they are listed as down while it is offline, also after this agent has restarted.
 * Nothing is routed by this. A service is forgotten when its member removes or drains it, returns without it or stops being a member, and when the
 * user says so.
 */
import type { Member } from '../../../../protocols/membership/certificate.ts'
import { isGoodName } from '../../../../protocols/membership/words.ts'
import { OFFERS_PER_NODE_MAX, SERVICE_KIND, serviceIn } from '../../../../protocols/service/service.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { Members } from '../../../engine/catalog/members.ts'
import type { Change, Records } from '../../../engine/catalog/records.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { Absences } from '../../../engine/networks/absences.ts'
import { type Database, migrate, transaction } from '../../../engine/state/database.ts'
import type { Proto } from '../services.ts'

/** A member that seems online for this long without announcing a service has removed it. An unplugged one can seem so for a minute. */
export const UNANNOUNCED_MS_MAX = 2 * 60_000

const STEPS = [
  'CREATE TABLE known_services (peer TEXT NOT NULL, name TEXT NOT NULL, proto TEXT NOT NULL, UNIQUE (peer, name)) STRICT',
]

export type OfflineService = { service: string; proto: Proto; peerId: string; node: string; silentMs: number }

type Entry = {
  proto: Proto
  /** When it was last announced, unless its member has been away since. On the monotonic clock, like the next. */
  heardMs?: number | undefined
  /** Since when its member has been online without announcing it. */
  missedMs?: number | undefined
}

export type OfflineOptions = {
  db: Database
  records: Pick<Records, 'onChange' | 'publisher'>
  members: Pick<Members, 'get' | 'nameOf'>
  absences: Pick<Absences, 'standingOf' | 'update'>
  instances: { mayOffer(member: Member, service: string): boolean; of(service: string, node: string): unknown[] }
  log: Log
  steadyMs?: () => number
}

export class OfflineServices implements Disposable {
  readonly #options: OfflineOptions
  readonly #steadyMs: () => number
  /** By peer id, then by service: the one that was announced longest ago first. */
  readonly #known = new Map<string, Map<string, Entry>>()
  /** Peer ids of the members whose services have changed since the last write. */
  readonly #changed = new Set<string>()
  readonly #stop: () => void

  constructor(options: OfflineOptions) {
    const { db, records, steadyMs = () => performance.now() } = options
    this.#options = options
    this.#steadyMs = steadyMs
    migrate(db, 'known-services', STEPS)
    for (const { peer, name, proto } of db.prepare('SELECT * FROM known_services').all())
      this.#of(String(peer)).set(String(name), { proto: proto as Proto })
    this.#stop = records.onChange((changes) => {
      for (const change of changes) this.#apply(change)
      this.#save()
    })
  }

  [Symbol.dispose](): void {
    this.#stop()
  }

  /** Also forgets what has ended. */
  list(): OfflineService[] {
    const { members, absences, instances } = this.#options
    const absent = absences.update()
    const found: OfflineService[] = []
    for (const [peerId, services] of this.#known) {
      const [member, standing] = [members.get(peerId), absences.standingOf(peerId)]
      for (const [service, entry] of services) {
        if (member === undefined || standing === 'left') this.#delete(peerId, service)
        else if (standing !== 'unknown') {
          const silentMs = this.#silenceOf(peerId, service, entry, absent.get(peerId))
          if (silentMs !== undefined && instances.mayOffer(member, service))
            found.push({ service, proto: entry.proto, peerId, node: members.nameOf(peerId) ?? peerId, silentMs })
        }
      }
    }
    this.#save()
    return found
  }

  /** Forgets the offline instances of a service until they are announced again, and returns them. */
  forget(service: string): OfflineService[] {
    const found = this.list().filter((one) => one.service === service)
    for (const { peerId } of found) this.#delete(peerId, service)
    this.#save()
    return found
  }

  /** Undefined unless it is offline. */
  #silenceOf(peerId: string, service: string, entry: Entry, absentSinceMs: number | undefined): number | undefined {
    if (absentSinceMs !== undefined) {
      entry.heardMs = entry.missedMs = undefined
      return Math.max(0, Date.now() - absentSinceMs)
    }
    if (this.#options.instances.of(service, peerId).length > 0) return undefined
    const nowMs = this.#steadyMs()
    entry.missedMs ??= nowMs
    if (nowMs - entry.missedMs <= UNANNOUNCED_MS_MAX)
      return entry.heardMs === undefined ? undefined : nowMs - entry.heardMs
    this.#delete(peerId, service)
    return undefined
  }

  #apply({ kind, name, publisher, record }: Change): void {
    const { records, members, instances } = this.#options
    if (kind !== SERVICE_KIND || record === undefined || Buffer.compare(publisher, records.publisher) === 0) return
    const peerId = peerIdOf(publisher)
    const body = record.deleted ? undefined : serviceIn(record)
    if (body === undefined || (body.state === 'draining' && !body.away)) {
      this.#delete(peerId, name)
      return
    }
    if (this.#known.get(peerId)?.delete(name) !== true) {
      const member = members.get(peerId)
      if (member === undefined || !isGoodName(name) || !instances.mayOffer(member, name)) return
      this.#changed.add(peerId)
    }
    const services = this.#of(peerId)
    services.set(name, { proto: body.offer.proto, heardMs: body.away ? undefined : this.#steadyMs() })
    const [oldest = ''] = services.keys()
    if (services.size > OFFERS_PER_NODE_MAX) this.#delete(peerId, oldest)
  }

  #of(peerId: string): Map<string, Entry> {
    return this.#known.getOrInsertComputed(peerId, () => new Map())
  }

  #delete(peerId: string, service: string): void {
    const services = this.#known.get(peerId)
    if (services?.delete(service)) this.#changed.add(peerId)
    if (services?.size === 0) this.#known.delete(peerId)
  }

  #save(): void {
    if (this.#changed.size === 0) return
    const { db, log } = this.#options
    const changed = [...this.#changed]
    this.#changed.clear()
    try {
      transaction(db, () => {
        const put = db.prepare('INSERT INTO known_services VALUES (?, ?, ?)')
        for (const peerId of changed) {
          db.prepare('DELETE FROM known_services WHERE peer = ?').run(peerId)
          for (const [name, { proto }] of this.#known.get(peerId) ?? []) put.run(peerId, name, proto)
        }
      })
    } catch (error) {
      // A full disk must not stop a service.
      log.warn({ reason: reasonOf(error) }, 'services.save_failed')
    }
  }
}
