/** Gets a project's data ready before its services change: replicated volumes as the file wants them, and the user's files in the directory volume. */
import { hash } from 'node:crypto'
import { hostname } from 'node:os'
import { directoryVolumeOf } from '../../../../protocols/run/directory-volume.ts'
import { printable } from '../../../base/printable.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { showDuration } from '../../../tools/cli/measures.ts'
import type { VolumeEvent, VolumeView } from '../../volumes/schemas.ts'
import { DirectoryUpdate } from './directory-update.ts'
import type { Plan, PlannedService } from './plan.ts'

/** It makes a service start again when the files that it mounts have changed. */
const REVISION_LABEL = 'x-undernet.files'

const UNDO_MS_MAX = 60_000

/** The members, by peer id, that a service goes to. */
export type Placing = { service: PlannedService; nodes: readonly string[] }

export class Storage {
  readonly #session: Session
  readonly #plan: Plan
  readonly #network: string | undefined
  readonly #updates: DirectoryUpdate[] = []

  constructor(session: Session, plan: Plan, network: string | undefined) {
    this.#session = session
    this.#plan = plan
    this.#network = network
  }

  /** Continues from the newest copy of each volume whose machine is offline. */
  async takeOver(placings: readonly Placing[], signal: AbortSignal): Promise<void> {
    for (const { name, writer } of await this.#volumes()) {
      const node = nodeWith(name, placings)
      if (node === undefined || writer === undefined || writer.isOnline) continue
      const { takenMs = 0 } = await this.#ask(name, 'attach', { how: 'anyway', node }, signal)
      const age = showDuration(Math.max(0, Date.now() - takenMs) / 1_000)
      this.#say(`${name} goes on from its copy of ${age} ago. If ${writer.node} wrote more, that returns as a branch.`)
    }
  }

  /** Creates, converts or grows the volumes that the file wants replicated. One that is larger than the file says stays so. */
  async replicate(placings: readonly Placing[], signal: AbortSignal): Promise<void> {
    const volumes = this.#plan.replicated.length > 0 ? await this.#volumes() : []
    for (const { name, sizeBytes: leastBytes, copies } of this.#plan.replicated) {
      const node = nodeWith(name, placings)
      const sizeBytes = leastBytes && Math.max(leastBytes, volumes.find((one) => one.name === name)?.sizeBytes ?? 0)
      if (node !== undefined) await this.#ask(name, 'set', { sizeBytes, copies, node, create: true }, signal)
    }
  }

  /** Finds out which files each node lacks, and marks each app with the revision of its own. Resolves with what there is to send. */
  async compare(placings: readonly Placing[], signal: AbortSignal): Promise<string[]> {
    const { project, directory } = this.#plan
    const users = placings.flatMap(({ service, nodes }) =>
      service.parts.length > 0 ? nodes.map((node) => ({ node, service })) : [],
    )
    const from = hash('sha256', `${hostname()} ${directory}`)
    for (const [node, there] of Map.groupBy(users, (one) => one.node)) {
      const services = there.map(({ service }) => service)
      const to = { client: this.#session.client, project, app: services[0]?.name ?? '', node, network: this.#network }
      const update = await DirectoryUpdate.plan(
        to,
        services.flatMap(({ parts }) => parts),
        from,
        signal,
      )
      for (const { app, parts } of services) app.labels = { ...app.labels, [REVISION_LABEL]: update.revisionOf(parts) }
      if (update.summary !== undefined) this.#updates.push(update)
    }
    return [...new Set(this.#updates.flatMap(({ summary }) => summary ?? []))]
  }

  /** Those that `compare` has found files for. */
  get nodes(): string[] {
    return this.#updates.map(({ node }) => node)
  }

  /** Sends what `compare` has found. */
  async send(signal: AbortSignal): Promise<void> {
    for (const update of this.#updates) {
      this.#say(`Updating ${update.summary}.`)
      const [first, second] = await update.apply(signal)
      if (first === undefined) continue
      const what = second === undefined ? `${first} is` : `${first} and others are`
      this.#say(`Note: ${what} gone here, but may be data, and so kept in ${directoryVolumeOf(this.#plan.project)}.`)
    }
  }

  /** Call after `send`. Resolves with a sentence about the files, if any were sent. */
  async undo(): Promise<string> {
    if (this.#updates.length === 0) return ''
    const undone = this.#updates.map((one) => one.undo(AbortSignal.timeout(UNDO_MS_MAX)).catch(() => false))
    return (await Promise.all(undone)).every(Boolean)
      ? 'The previous files were put back.'
      : 'The new files could not be taken back, so correct them and run `agent up` again.'
  }

  async #volumes(): Promise<VolumeView[]> {
    return (await this.#session.client.get<{ volumes: VolumeView[] }>('volumes', { network: this.#network })).volumes
  }

  async #ask(
    volume: string,
    action: string,
    body: object,
    signal: AbortSignal,
  ): Promise<{ takenMs?: number | undefined }> {
    const events = this.#session.client.events<VolumeEvent>(
      `volumes/${volume}/${action}`,
      { ...body, network: this.#network },
      signal,
    )
    for await (const event of events) {
      if (event.type === 'done') return event
      this.#say(`  ${volume}: ${event.text}`)
    }
    return {}
  }

  #say(text: string): void {
    if (!this.#session.isJson) this.#session.terminal.note(printable(text))
  }
}

function nodeWith(volume: string, placings: readonly Placing[]): string | undefined {
  return placings.find(({ service }) => service.app.volumes?.some(({ name }) => name === volume))?.nodes[0]
}
