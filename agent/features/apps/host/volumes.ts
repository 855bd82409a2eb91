/**
 * Named volumes: directories that Podman keeps on this node, per network. They outlive the instances that use them.
 *
 * The agent keeps its own list of them. After Podman has lost its database, a volume looks new although its directory still holds the data, and
 * a failed start must not delete that.
 */
import type { App } from '../../../../protocols/run/app.ts'
import { isDirectoryVolume } from '../../../../protocols/run/directory-volume.ts'
import { VOLUMES_MAX } from '../../../../protocols/run/exchange.ts'
import { INSTANCES_PER_NODE_MAX } from '../../../../protocols/run/instance.ts'
import { AgentError } from '../../../base/error.ts'
import { Turns } from '../../../base/turns.ts'
import { type Database, durably, migrate } from '../../../engine/state/database.ts'
import type { Podman } from '../podman/podman.ts'
import { OWNER_LABEL } from './container-spec.ts'
import type { Supply } from './supply.ts'

/** Each deployment under way can add one more, and the list must still fit in a reply. */
const CREATED_MAX = VOLUMES_MAX - INSTANCES_PER_NODE_MAX
const STEPS = ['CREATE TABLE run_volumes (name TEXT PRIMARY KEY) STRICT;']

/** Podman's full list fails as a whole if the driver of any one volume does. */
export function localVolumes(podman: Podman): Promise<{ Name: string }[]> {
  return podman.call('GET', '/volumes/json', { query: { filters: { driver: ['local'] } } })
}

export class Volumes implements Supply {
  readonly #podman: Podman
  readonly #owner: string
  readonly #db: Database
  readonly #announce: (names: string[]) => void
  readonly #removals = new Turns()
  /** The deployment that has created each volume, until another container gets it too. */
  readonly #creators = new Map<string, string>()

  /** `announce` gets the names of all volumes, now and after each change. */
  constructor(podman: Podman, owner: string, db: Database, announce: (names: string[]) => void) {
    this.#db = db
    migrate(db, 'run-volumes', STEPS)
    this.#podman = podman
    this.#owner = owner
    this.#announce = announce
    this.#changed()
  }

  prepare: NonNullable<Supply['prepare']> = async (instance, spec) => {
    const { app, container, hasRun, imageVolumes, newVolumes, replicated, step, undo } = instance
    const volumes: App['volumes'] = [...(app.volumes ?? []), ...imageVolumes]
    for (const { name, path, subpath, readOnly } of volumes) {
      if (replicated.has(name)) continue
      if (subpath === undefined)
        spec.volumes.push({ Name: this.#nameOf(name), Dest: path, Options: [readOnly ? 'ro' : 'rw'] })
      await this.ensure(name, () => {
        step(`creating the empty volume ${name}`)
        newVolumes.push(name)
        this.#creators.set(name, container)
        // Once a container has run on it, it may hold the only copy of older data, as after a migration.
        undo.defer(() =>
          this.#creators.get(name) === container && !hasRun()
            ? this.remove(name)
            : step(`keeping the new volume ${name}, which may have data by now: the next attempt will use it`),
        )
      })
    }
  }

  /** Creates a volume unless it exists. `onNew` runs first if this node has never had it. */
  async ensure(name: string, onNew?: () => void): Promise<void> {
    const Name = this.#nameOf(name)
    if (await this.has(name)) return void this.#creators.delete(name)
    await this.#expectRoom()
    const insert = this.#db.prepare('INSERT OR IGNORE INTO run_volumes VALUES (?)')
    if (durably(this.#db, () => insert.run(Name)).changes > 0) {
      this.#changed()
      onNew?.()
    } else this.#creators.delete(name)
    const json = { Name, Label: { [OWNER_LABEL]: this.#owner } }
    await this.#podman.call('POST', '/volumes/create', { json }).catch(async (error: unknown) => {
      // Another app that shares it may be starting at the same time.
      if (!(await this.has(name))) throw error
    })
  }

  /** Of its files, on the machine. @throws {AgentError} `not-found` */
  async pathOf(name: string): Promise<string> {
    type Found = { Name: string; Mountpoint: string }
    const found = await this.#podman.find<Found>('GET', `/volumes/${this.#nameOf(name)}/json`)
    if (found?.Name === this.#nameOf(name)) return found.Mountpoint
    throw new AgentError('not-found', `the volume ${name} has been deleted`, {
      next: 'To start with an empty one, remove the app and deploy it again.',
    })
  }

  async has(name: string): Promise<boolean> {
    return (await this.directoryOf(name)) !== undefined
  }

  /** Where Podman keeps its files; undefined if there is no such volume. */
  async directoryOf(name: string): Promise<string | undefined> {
    type Found = { Name: string; Mountpoint: string }
    const found = await this.#podman.find<Found>('GET', `/volumes/${this.#nameOf(name)}/json`)
    return found?.Name === this.#nameOf(name) ? found.Mountpoint : undefined
  }

  async list(): Promise<string[]> {
    const prefix = this.#nameOf('')
    const all = await localVolumes(this.#podman)
    return all.flatMap(({ Name }) => (Name.startsWith(prefix) ? [Name.slice(prefix.length)] : []))
  }

  /** Deletes a volume with its data, unless a container uses it. */
  async remove(name: string): Promise<void> {
    try {
      // If there is no `db`, Podman deletes `db-old` instead.
      await this.#removals.take(async () => {
        if (await this.has(name)) await this.#podman.find('DELETE', `/volumes/${this.#nameOf(name)}`)
      })
      this.#db.prepare('DELETE FROM run_volumes WHERE name = ?').run(this.#nameOf(name))
      this.#creators.delete(name)
      this.#changed()
    } catch (error) {
      if (!(error instanceof AgentError && error.code === 'taken')) throw error
    }
  }

  /**
   * Deletes the volumes of a removed app, except those that another app uses or that stand for directories. `sweep` removes its earlier containers, which may still hold them.
   *
   * @throws {AgentError} `taken` if another volume stays
   */
  async removeUnused(names: string[], isUsed: (name: string) => boolean, sweep: () => Promise<void>): Promise<void> {
    const leftOf = async (some: string[]) => {
      const left: string[] = []
      for (const name of some) {
        await this.remove(name)
        if (!isUsed(name) && (await this.has(name))) left.push(name)
      }
      return left
    }
    // Podman does not know who has mounted a part of a volume.
    const held = await leftOf(names.filter((name) => !isUsed(name) && !isDirectoryVolume(name)))
    if (held.length > 0) await sweep()
    const left = await leftOf(held.filter((name) => !isUsed(name)))
    if (left.length === 0) return
    throw new AgentError('taken', `the app was removed, but a container still uses its data in ${left.join(', ')}`, {
      next: `\`agent status\` on that machine may show why. Then run \`agent volume rm ${left.join(' ')}\`.`,
    })
  }

  /** The rows may include volumes that were deleted behind the agent's back. @throws {AgentError} `limit` */
  async #expectRoom(): Promise<void> {
    const known = this.#db.prepare('SELECT count(*) AS rows FROM run_volumes WHERE name GLOB ?').get(this.#nameOf('*'))
    if (Number(known?.rows) < CREATED_MAX || (await this.list()).length < CREATED_MAX) return
    throw new AgentError('limit', `a machine keeps at most ${CREATED_MAX} volumes for a network`, {
      next: '`agent volume ls` lists them, and `agent volume rm` deletes one.',
    })
  }

  #changed(): void {
    const rows = this.#db
      .prepare('SELECT name FROM run_volumes WHERE name GLOB ? ORDER BY rowid')
      .all(this.#nameOf('*'))
    this.#announce(rows.map(({ name }) => String(name).slice(this.#nameOf('').length)))
  }

  #nameOf(name: string): string {
    return `${this.#owner}-volume-${name}`
  }
}
