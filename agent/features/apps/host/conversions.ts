/**
 * Turns a plain volume of this node into a replicated one, with its files, owners and modes.
 *
 * One transaction is the turning point: it binds the apps to the new volume and marks the conversion as copied. Before it, the plain volume is
 * untouched, and a failure or crash deletes the new one. After it, they only delay the deletion of the plain one.
 */
import { randomBytes } from 'node:crypto'
import { slotName } from '../../../../protocols/run/instance.ts'
import type { Settings } from '../../../../protocols/volume/volume.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { Turns } from '../../../base/turns.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { type Database, durably, migrate } from '../../../engine/state/database.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import { type Volumes as NetworkVolumes, newVolumeId } from '../../volumes/volumes.ts'
import { removeContainer } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import type { Assignments } from './assignments.ts'
import type { Host } from './host.ts'
import { isImageVolume } from './image-volumes.ts'
import type { Instance } from './instance.ts'
import { type MachineMount, machineContainer, readOnly } from './machine-container.ts'
import { lastOutput } from './output.ts'
import type { Supply, Work } from './supply.ts'
import type { Volumes } from './volumes.ts'

const GIB = 2 ** 30
/** btrfs keeps some of a volume for itself, and snapshots need room too. */
const FILLED_SHARE_MAX = 0.75
/** What `cp` needs to read every file, and to give the copy its owner, mode and attributes. */
const CAPABILITIES = ['CHOWN', 'DAC_OVERRIDE', 'FOWNER', 'FSETID', 'MKNOD', 'SETFCAP']
const STEPS = [
  `CREATE TABLE run_conversions (
    network TEXT NOT NULL, name TEXT NOT NULL, id TEXT NOT NULL, is_copied INTEGER NOT NULL, copies INTEGER NOT NULL, PRIMARY KEY (network, name)
  ) STRICT;`,
]

export type ConversionsDeps = {
  db: Database
  podman: Podman
  owner: string
  /** `run_sockets` */
  sharedDirectory: string
  volumes: NetworkVolumes
  plain: Pick<Volumes, 'directoryOf' | 'has' | 'remove'>
  assignments: Pick<Assignments, 'put'>
  host: Pick<Host, 'list' | 'listWithComing' | 'whileStopped'>
}
type Row = { name: string; id: string; is_copied: number; copies: number }

export class Conversions implements Supply, Disposable {
  readonly #deps: ConversionsDeps
  readonly #network: string
  readonly #users: Disposable
  readonly #turns = new Turns()
  /** The name of the volume that a request is converting. */
  #busy: string | undefined
  /** Names of volumes that are incomplete, so that nobody may move, restore or delete them. */
  readonly #filling = new Set<string>()

  constructor(deps: ConversionsDeps) {
    migrate(deps.db, 'run-conversions', STEPS)
    this.#deps = deps
    this.#network = deps.volumes.network.id
    for (const { name, is_copied } of this.#rows()) if (!is_copied) this.#filling.add(name)
    this.#users = deps.volumes.addUsers({ of: (name) => (this.#filling.has(name) ? ['`agent volume set`'] : []) })
  }

  [Symbol.dispose](): void {
    this.#users[Symbol.dispose]()
  }

  /** Resolves with the id of the new volume, which is empty if there is no plain one. @throws {AgentError} */
  replicate(name: string, settings: Settings, work: Work): Promise<string> {
    work.asker.expect(`volume:use ${name}`)
    return this.#turns.take(async () => {
      const { volumes, plain, podman } = this.#deps
      work.signal.throwIfAborted()
      await volumes.expectDisks()
      await podman.ping()
      this.#busy = name
      try {
        await this.#finish(name)
        const source = await plain.directoryOf(name)
        if (source !== undefined) return await this.#convert(name, source, settings, work)
        return (await volumes.create({ name, sizeBytes: GIB, ...settings }, askedOf(work))).id
      } finally {
        this.#busy = undefined
      }
    })
  }

  /** Finishes or undoes what a crash has interrupted. */
  async sweep(): Promise<boolean> {
    if (this.#busy === undefined)
      for (const { name } of this.#rows()) await this.#turns.take(() => this.#finish(name)).catch(() => undefined)
    return this.#rows().length > 0
  }

  async #convert(name: string, source: string, settings: Settings, work: Work): Promise<string> {
    const { db, volumes, podman, host } = this.#deps
    const copies = volumes.copiesFor(name, settings.copies)
    this.#usersOf(name, work)
    const sizeBytes = sizeFor(name, await this.#measure(source, work.signal), settings.sizeBytes)
    const id = newVolumeId()
    const insert = db.prepare('INSERT INTO run_conversions VALUES (?, ?, ?, 0, ?)')
    durably(db, () => insert.run(this.#network, name, id, copies))
    try {
      // Without copies, so that no member can go on from half of the files. From here on, no deployment can name the volume.
      await volumes.create({ name, id, sizeBytes, copies: 0 }, askedOf(work))
      this.#filling.add(name)
      const target = await volumes.mount(`${name}.${id}`, (await podman.engine()).uid, work.signal)
      const users = this.#usersOf(name, work)
      const running = users.filter(({ supervisor, assignment }) => supervisor && assignment.ended === undefined)
      if (running.length > 0) work.step(`stopping ${namesOf(running)}`)
      await host.whileStopped(users, async () => {
        if (this.#usersOf(name, work).some((one) => !users.includes(one))) throw changing(name)
        work.step(`copying the files of ${name}`)
        await this.#copy(source, target, work.signal)
        await volumes.keptOf(`${name}.${id}`).replica.snapshot()
        work.signal.throwIfAborted()
        await this.#switchOver(name, id, this.#usersOf(name, work))
      })
      await this.#finish(name)
      for (const one of running) await one.comeUp('healthy', work.step, work.signal)
      return id
    } catch (cause) {
      const isCopied = this.#rows().find((row) => row.name === name)?.is_copied !== 0
      await this.#finish(name).catch(() => undefined)
      const outcome = isCopied ? `${name} is replicated now, with all its files.` : `${name} is as it was.`
      const known = cause instanceof AgentError ? cause : undefined
      const next = `${outcome} ${known?.next ?? ''}`.trim()
      throw new AgentError(known?.code ?? 'failed', reasonOf(cause), { cause, next })
    }
  }

  /** Each app gets a new container when it next starts, since the one that its row names does not exist. */
  async #switchOver(name: string, id: string, users: readonly Instance[]): Promise<void> {
    const { db, assignments, owner, podman } = this.#deps
    const changes = users.map((instance) => ({
      instance,
      old: instance.assignment.container,
      change: {
        container: `${owner}-${slotName(instance.assignment)}-${randomBytes(3).toString('hex')}`,
        replicated: [...new Map(instance.replicated).set(name, { id })],
      },
    }))
    durably(db, () => {
      for (const { instance, change } of changes) assignments.put(this.#network, { ...instance.assignment, ...change })
      db.prepare('UPDATE run_conversions SET is_copied = 1 WHERE network = ? AND name = ?').run(this.#network, name)
    })
    for (const { instance, change } of changes) {
      Object.assign(instance.assignment, change)
      instance.replicated.set(name, { id })
    }
    this.#filling.delete(name)
    for (const { old } of changes) await removeContainer(podman, old)
  }

  /** Deletes whichever of the two volumes is not needed, if a conversion is on record. */
  async #finish(name: string): Promise<void> {
    const { db, volumes, plain, podman } = this.#deps
    const row = this.#rows().find((one) => one.name === name)
    if (row === undefined) return
    const key = `${name}.${row.id}`
    await removeContainer(podman, this.#container)
    this.#filling.delete(name)
    const kept = volumes.replicas.get(key)
    if (!row.is_copied) await volumes.replicas.drop(key, { removed: true })
    else if (kept !== undefined) {
      if (kept.replica.isWriter && kept.replica.entry.copies === 0)
        await volumes.set(key, { copies: row.copies }, { step: () => undefined, signal: new AbortController().signal })
      await plain.remove(name)
      if (await plain.has(name)) throw new AgentError('taken', `a container still uses the plain volume ${name}`)
    }
    durably(db, () => db.prepare('DELETE FROM run_conversions WHERE network = ? AND name = ?').run(this.#network, name))
  }

  /** @throws {AgentError} unless the asker may stop them all, and they can go on afterwards */
  #usersOf(name: string, { asker }: Work): Instance[] {
    const { host } = this.#deps
    const users = host.listWithComing().filter((one) => one.volumes.includes(name))
    if (users.some((one) => !host.list().includes(one))) throw changing(name)
    if (isImageVolume(name) && !users.some(({ app }) => app.volumes?.some((one) => one.name === name)))
      throw new AgentError(
        'usage',
        `${name} was made for a VOLUME of an image, and only a named volume can have copies`,
        {
          next: `Deploy its app with \`--volume ${name}:PATH\`, which keeps the files, and try again.`,
        },
      )
    for (const { assignment } of users) asker.expect(`run:stop ${assignment.name}`)
    const jobs = users.filter(({ app, isJob, assignment }) => isJob && !app.restart && assignment.ended === undefined)
    if (jobs.length === 0) return users
    throw new AgentError('taken', `${name} is in use by the job ${namesOf(jobs)}, which would begin again`, {
      next: 'Try again when it has ended.',
    })
  }

  /** The files of a running app come and go while `du` counts them, so its status says nothing. */
  async #measure(source: string, signal: AbortSignal): Promise<number> {
    const { output } = await this.#run(['du', '-s', '-B1', '/from'], [readOnly(source, '/from')], signal)
    const [, bytes] = /^ *(\d+)\t\/from$/m.exec(output) ?? []
    if (bytes === undefined) throw new AgentError('failed', `cannot measure the volume:\n${output}`)
    return Number(bytes)
  }

  async #copy(source: string, target: string, signal: AbortSignal): Promise<void> {
    const mounts = [readOnly(source, '/from'), { source: target, destination: '/to', options: ['rbind'] }]
    const { status, output } = await this.#run(['cp', '-a', '/from/.', '/to/'], mounts, signal)
    if (status !== 0) throw new AgentError('failed', `cannot copy the files:\n${output}`)
  }

  /** Runs one of the machine's programs. Resolves with its status and the end of its output. */
  async #run(command: string[], mounts: MachineMount[], signal: AbortSignal) {
    const { podman, sharedDirectory } = this.#deps
    const name = this.#container
    const json = { ...machineContainer(name, command, mounts, sharedDirectory), cap_add: CAPABILITIES }
    await removeContainer(podman, name)
    try {
      await podman.call('POST', '/containers/create', { json })
      await podman.call('POST', `/containers/${name}/start`)
      const status = await podman.call<number>('POST', `/containers/${name}/wait`, { signal })
      return { status, output: await lastOutput(podman, name) }
    } finally {
      await removeContainer(podman, name)
    }
  }

  get #container(): string {
    return `${this.#deps.owner}_conversion`
  }

  #rows(): Row[] {
    return this.#deps.db.prepare('SELECT * FROM run_conversions WHERE network = ?').all(this.#network) as Row[]
  }
}

/** @throws {AgentError} `limit` if the files would not fit */
function sizeFor(name: string, usedBytes: number, wantedBytes: number | undefined): number {
  const roomyBytes = Math.max(1, Math.ceil((2 * usedBytes) / GIB)) * GIB
  if (wantedBytes === undefined) return roomyBytes
  if (usedBytes <= wantedBytes * FILLED_SHARE_MAX) return wantedBytes
  throw new AgentError('limit', `${name} has ${showSize(usedBytes)} of files, too many for ${showSize(wantedBytes)}`, {
    next: `Choose a larger size, such as ${roomyBytes / GIB}GiB.`,
  })
}

function askedOf({ asker }: Work): { askedBy: string } {
  return { askedBy: peerIdOf(asker.member.key) }
}

function changing(name: string): AgentError {
  return new AgentError('taken', `an app that uses ${name} is being deployed`, { next: 'Try again when that is done.' })
}

function namesOf(instances: readonly Instance[]): string {
  return [...new Set(instances.map(({ assignment }) => assignment.name))].join(', ')
}
