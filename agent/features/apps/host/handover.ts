/**
 * An update without a gap: the new container starts beside the old one, gets the new connections once it is ready, and the old one stops when its
 * own have ended. That is only for servers that can safely run twice. All others stop first.
 */
import { freemem } from 'node:os'
import { setTimeout as delay } from 'node:timers/promises'
import type { Sockets } from '../vpc/gateway/greeting.ts'
import { STOP_SECONDS } from './container-spec.ts'
import type { Instance } from './instance.ts'
import type { InstanceServices } from './instance-services.ts'
import { isPrivileged, isPublicFile } from './rights.ts'
import { isServing } from './supervisor.ts'
import type { Supply } from './supply.ts'

/** For a new version without a check to open the ports of the old one. It may no longer have them all. */
const LISTENING_MS_MAX = 30_000
/** Linux chooses such ports anew at each start. */
const RANDOM_PORTS_FROM = 32_768
const LOOK_MS = 100

export type HandoverDeps = {
  supplies: readonly Supply[]
  services: Pick<InstanceServices, 'drained'>
}

export class Handover {
  readonly #deps: HandoverDeps
  readonly #old: Instance
  readonly #next: Instance
  readonly #ports: readonly number[]

  private constructor(deps: HandoverDeps, old: Instance, next: Instance, ports: readonly number[]) {
    this.#deps = deps
    this.#old = old
    this.#next = next
    this.#ports = ports
  }

  /** Undefined if the old one must stop first. Call once `next` has its container. `all` are the node's instances. */
  static async plan(deps: HandoverDeps, old: Instance, next: Instance, all: readonly Instance[]) {
    const isShared = all.some(({ app }) => app.networkOf === old.assignment.name)
    const hasRoom = (next.app.memoryBytes ?? 0) <= freemem()
    if (!isServing(old.status) || !mayRunTwice(old) || !mayRunTwice(next) || isShared || !hasRoom) return undefined
    const ports = (await socketsOf(deps, old))?.ports.filter((port) => port < RANDOM_PORTS_FROM) ?? []
    // What has no clients gains nothing, and a scheduler or a bot would do its work twice.
    return ports.length > 0 || old.app.offers ? new Handover(deps, old, next, ports) : undefined
  }

  /** Call once the new one has come up. Without a check, that does not yet mean that it listens. */
  async ready(step: (text: string) => void, signal: AbortSignal): Promise<void> {
    if (this.#next.assignment.health?.command.length || this.#ports.length === 0) return
    const untilMs = performance.now() + LISTENING_MS_MAX
    for (let looks = 1; performance.now() < untilMs && isServing(this.#next.status); looks++) {
      const open = (await socketsOf(this.#deps, this.#next))?.ports
      const missing = open && this.#ports.find((port) => !open.includes(port))
      if (missing === undefined) return
      if (looks === 20)
        step(`waiting up to ${LISTENING_MS_MAX / 1_000} s for it to listen on port ${missing}, as before`)
      await delay(LOOK_MS, undefined, { signal })
    }
  }

  /** Waits for the old one's connections, for as long as it may take to stop. Idle ones would never end by themselves. */
  async drained(signal: AbortSignal): Promise<void> {
    const msMax = (this.#old.app.stopSeconds ?? STOP_SECONDS) * 1_000
    const untilMs = performance.now() + msMax
    // The first wait is for connections that are on their way.
    do await delay(LOOK_MS)
    while (!signal.aborted && performance.now() < untilMs && (await socketsOf(this.#deps, this.#old))?.clients)
    if (!this.#old.app.vpcs) await this.#deps.services.drained(this.#old, msMax, signal)
  }
}

/** It writes to nothing that the other would, and holds nothing that only one can have. */
function mayRunTwice({ app, isJob, volumes }: Instance): boolean {
  const { binds = [] } = app
  // The others are those of its image.
  const isReadOnly = (name: string) =>
    app.volumes?.some((one) => one.name === name) && app.volumes.every((one) => one.name !== name || one.readOnly)
  return (
    !(isJob && app.restart === undefined) &&
    ![app.stopFirst, app.publishes, app.gpu].some(Boolean) &&
    !isPrivileged({ ...app, binds: [] }) &&
    volumes.every(isReadOnly) &&
    binds.every(({ source, readOnly }) => readOnly || isPublicFile(source))
  )
}

/** Undefined if they are unknown. */
async function socketsOf({ supplies }: HandoverDeps, { supplied }: Instance): Promise<Sockets | undefined> {
  const all = await Promise.all(supplies.map(async (one) => await one.sockets?.(supplied).catch(() => undefined)))
  return all.find(Boolean)
}
