/**
 * Decides which cached steps a build may reuse. Podman takes any image in its store whose history claims to be the next step: one that an app
 * has brought, or one that was built on a hostile copy of the base. It can only be told to ignore older images, and it says which one it takes.
 *
 * So all steps are retired after a revocation, and when a build has met a pulled image. `--rebuild` retires them for its repository.
 *
 * Known gap: a hostile base image can poison the steps that other builds have in common with its own.
 */
import { createHash } from 'node:crypto'
import type { RunningNetworks } from '../../../engine/networks/running-networks.ts'
import { type Database, durably, migrate } from '../../../engine/state/database.ts'
import type { Podman } from '../podman/podman.ts'

/** Each step has such a name for a moment (Buildah's commit.go). Only Docker could publish an image under one. */
const STEP_NAME = /^docker\.io\/library\/[0-9a-f]{64}-tmp:latest$/
/** Stands for every repository. */
const ALL = ''

const STEPS = [
  'CREATE TABLE retired_steps (repository TEXT PRIMARY KEY, at_ms INTEGER NOT NULL, revocations TEXT NOT NULL) STRICT',
]

type Deps = { db: Database; podman: Podman; networks: Pick<RunningNetworks, 'closed'> }

export class StepCache {
  readonly #deps: Deps

  constructor(deps: Deps) {
    migrate(deps.db, 'retired-steps', STEPS)
    this.#deps = deps
  }

  /** The greatest age of a step that may be reused, as Podman's `cachettl`. An age slides, so a slow build may repeat steps from just after a retirement. */
  ageMax(repository: string): string {
    const { db } = this.#deps
    const all = db.prepare('SELECT revocations FROM retired_steps WHERE repository = ?').get(ALL)
    if (all?.revocations !== this.#revocations()) this.retire()
    const latest = db
      .prepare('SELECT max(at_ms) AS ms FROM retired_steps WHERE repository IN (?, ?)')
      .get(ALL, repository)
    // Zero would mean no limit.
    return `${Math.max(1, Date.now() - Number(latest?.ms))}ms`
  }

  /** Ends the use of all steps so far, in the builds of one repository or of all. */
  retire(repository = ALL): void {
    const { db } = this.#deps
    durably(db, () => {
      if (repository === ALL) db.exec('DELETE FROM retired_steps')
      db.prepare('REPLACE INTO retired_steps VALUES (?, ?, ?)').run(repository, Date.now(), this.#revocations())
    })
  }

  /** Until disposed, a build is under way. If a revocation arrives meanwhile, the steps that it makes after that are retired too. */
  building(): Disposable {
    const before = this.#revocations()
    return { [Symbol.dispose]: () => void (this.#revocations() === before || this.retire()) }
  }

  /** Whether this output of a build says that it has reused an image that was not built here. */
  async isForeignIn(output: string): Promise<boolean> {
    for (const [, id] of output.matchAll(/Using cache ([0-9a-f]{64})/g)) {
      const image = await this.#deps.podman.find<{ NamesHistory: string[] | null }>('GET', `/images/${id}/json`)
      if (!image?.NamesHistory?.some((name) => STEP_NAME.test(name))) return true
    }
    return false
  }

  /** Changes with each revocation, and when this node joins or leaves a network. */
  #revocations(): string {
    const sum = createHash('sha256')
    for (const { id, membership } of this.#deps.networks.closed().toSorted((a, b) => a.id.localeCompare(b.id))) {
      sum.update(id)
      for (const { bytes } of membership.revocations.list()) sum.update(bytes)
    }
    return sum.digest('hex')
  }
}
