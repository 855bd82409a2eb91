/**
 * Named volumes: directories that Podman keeps on this node, per network. They outlive the instances that use them.
 *
 * The agent keeps its own list of them. After Podman has lost its database, a volume looks new although its directory still holds the data, and
 * a failed start must not delete that.
 */
import type { App } from '../../../protocols/run/app.ts'
import { AgentError } from '../../error.ts'
import type { Podman } from '../../podman/podman.ts'
import { type Database, durably, migrate } from '../../state/database.ts'
import { Turns } from '../../turns.ts'
import { OWNER_LABEL } from './container-spec.ts'
import type { Supply } from './supply.ts'

const STEPS = ['CREATE TABLE run_volumes (name TEXT PRIMARY KEY) STRICT;']

/** Podman's full list fails as a whole if the driver of any one volume does. */
export function localVolumes(podman: Podman): Promise<{ Name: string }[]> {
  return podman.call('GET', '/volumes/json', { query: { filters: { driver: ['local'] } } })
}

export class Volumes implements Supply {
  readonly #podman: Podman
  readonly #owner: string
  readonly #db: Database
  readonly #removals = new Turns()

  constructor(podman: Podman, owner: string, db: Database) {
    this.#db = db
    migrate(db, 'run-volumes', STEPS)
    this.#podman = podman
    this.#owner = owner
  }

  prepare: NonNullable<Supply['prepare']> = async (instance, spec) => {
    const { app, imageVolumes, newVolumes, replicated, step, undo } = instance
    const volumes: App['volumes'] = [...(app.volumes ?? []), ...imageVolumes]
    for (const { name, path, readOnly } of volumes) {
      if (replicated.has(name)) continue
      const Name = this.#nameOf(name)
      spec.volumes.push({ Name, Dest: path, Options: [readOnly ? 'ro' : 'rw'] })
      if (await this.has(name)) continue
      const insert = this.#db.prepare('INSERT OR IGNORE INTO run_volumes VALUES (?)')
      const isNew = durably(this.#db, () => insert.run(Name)).changes > 0
      if (isNew) {
        step(`creating the empty volume ${name}`)
        newVolumes.push(name)
        undo.defer(() => this.remove(name))
      }
      const json = { Name, Label: { [OWNER_LABEL]: this.#owner } }
      await this.#podman.call('POST', '/volumes/create', { json }).catch(async (error: unknown) => {
        // Another app that shares it may be starting at the same time.
        if (!(await this.has(name))) throw error
      })
    }
  }

  async has(name: string): Promise<boolean> {
    const found = await this.#podman.find<{ Name: string }>('GET', `/volumes/${this.#nameOf(name)}/json`)
    return found?.Name === this.#nameOf(name)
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
    } catch (error) {
      if (!(error instanceof AgentError && error.code === 'taken')) throw error
    }
  }

  #nameOf(name: string): string {
    return `${this.#owner}-volume-${name}`
  }
}
