/**
 * Gives containers the network's replicated volumes (../../volumes). A name means such a volume if one has it when the app is deployed. The
 * instance then keeps that volume's id, and starts on nothing else.
 *
 * Only a request or a failover brings a volume here. A restart does not, so an app never takes back a volume that somebody has moved.
 */
import { randomBytes } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import { type InstanceBody, slotName, WHY_LENGTH_MAX } from '../../../../protocols/run/instance.ts'
import { AgentError } from '../../../base/error.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { refusalOf } from '../../volumes/askers.ts'
import type { Attached, Volumes as NetworkVolumes } from '../../volumes/volumes.ts'
import type { Directory } from '../directory.ts'
import type { Seats } from '../failover/seats.ts'
import { statIn } from '../files/archives.ts'
import { type ContainerSpec, removeContainer } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import type { Instance } from './instance.ts'
import type { Preparation, Supplied, Supply, Work } from './supply.ts'
import { localVolumes, type Volumes } from './volumes.ts'

/** A container whose volume has been taken over can no longer write, so it has little to finish. */
const STOP_SECONDS = 2
/** Between two looks at a copy that is too far behind for a takeover. */
const BEHIND_MS = 2_000

export type ReplicatedDeps = {
  volumes: NetworkVolumes
  plain: Pick<Volumes, 'has'>
  podman: Podman
  owner: string
  seats: Pick<Seats, 'beforeStart' | 'standing' | 'guarding'>
  /** Includes those that are being deployed. */
  instances: () => Instance[]
  swept: () => Promise<void>
  directory: Pick<Directory, 'list' | 'refsOf'>
}
type Mount = { name: string; source: string; path: string }

export class Replicated implements Supply, Disposable {
  readonly #deps: ReplicatedDeps
  readonly #users: Disposable
  readonly #prepared = new WeakMap<Preparation, { spec: ContainerSpec; mounts: Mount[] }>()
  /** Containers that wait for a lease or for their volumes, and so must not hold up a handover. */
  readonly #waiting = new Set<string>()
  /** By `slotName`: why a takeover waits for a better copy. */
  readonly #behind = new Map<string, string>()
  /** The names that `#seed` is using. */
  readonly #seeding = new Set<string>()

  constructor(deps: ReplicatedDeps) {
    this.#deps = deps
    this.#users = deps.volumes.addUsers({
      of: (name) => [...new Set(this.#using(name).map(({ assignment }) => `the app ${assignment.name}`))],
      known: deps.swept,
      apps: () =>
        deps.directory
          .list()
          .flatMap(({ name: app, replicated = [] }) => replicated.map(({ name }) => ({ volume: name, app }))),
      refsOf: (name) =>
        deps.directory.refsOf(
          deps.directory.list().filter((one) => one.replicated?.some((used) => used.name === name)),
        ),
      keeps: (name) => deps.seats.standing().some(({ app }) => app.volumes?.some((one) => one.name === name)),
      stop: async (name) => void (await Promise.all(this.#using(name).map((one) => this.#stop(one)))),
    })
  }

  [Symbol.dispose](): void {
    this.#users[Symbol.dispose]()
  }

  has(name: string): boolean {
    return this.#deps.volumes.find(name) !== undefined
  }

  idsOf({ volumes = [] }: Supplied['app']): [string, string][] {
    return volumes.flatMap(({ name }) => {
      const id = this.#deps.volumes.find(name)?.id
      return id === undefined ? [] : [[name, id]]
    })
  }

  isHere(ref: string): boolean {
    const { volumes } = this.#deps
    return volumes.find(ref)?.writer?.peerId === volumes.network.self
  }

  check: NonNullable<Supply['check']> = async ({ app, asker }) => {
    for (const { name } of app.volumes ?? [])
      if (this.has(name)) await this.#expectUsable(name, peerIdOf(asker.member.key))
  }

  /** Copies an app's volumes here while they are still in use elsewhere. */
  async copy({ volumes = [] }: Supplied['app'], work: Work): Promise<void> {
    const asked = { ...work, askedBy: peerIdOf(work.asker.member.key) }
    for (const { name } of volumes) if (this.has(name) && !this.isHere(name)) await this.#deps.volumes.copy(name, asked)
  }

  async prepare(instance: Preparation, spec: ContainerSpec, signal: AbortSignal): Promise<void> {
    const { app, replicated, step } = instance
    const mounts: Mount[] = []
    for (const { name, path, subpath, readOnly } of app.volumes ?? []) {
      // With failover there are no plain volumes.
      if (!replicated.has(name) && (instance.isTakeover || this.has(name)))
        await this.#bind(instance, name, { step, signal })
      if (!replicated.has(name) || subpath !== undefined) continue
      const source = await this.pathOf(instance, name, signal)
      mounts.push({ name, source, path })
      const options = ['rbind', readOnly ? 'ro' : 'rw', 'nosuid', 'nodev', 'z']
      spec.mounts.push({ type: 'bind', source, destination: path, options })
    }
    this.#prepared.set(instance, { spec, mounts })
  }

  async fill(instance: Preparation): Promise<void> {
    const prepared = this.#prepared.get(instance)
    if (prepared === undefined) return
    for (const mount of prepared.mounts) {
      if (!(await this.#isEmpty(instance.container, mount.path))) continue
      await this.#seed(prepared.spec, mount)
      instance.newVolumes.push(mount.name)
    }
  }

  claim: NonNullable<Supply['claim']> = async (instance, work) => {
    const { volumes } = this.#deps
    for (const name of instance.replicated.keys()) {
      const ref = this.#refOf(instance, name)
      if (this.isHere(ref)) continue
      work.asker.expect(`volume:use ${name}`)
      const askers = [peerIdOf(work.asker.member.key), instance.askedBy]
      for (const one of askers) this.#expectAsker(ref, one)
      const askedBy = askers.find((one) => one !== volumes.network.self) ?? volumes.network.self
      using _waiting = this.#wait(instance)
      await volumes.attach(ref, 'move', { ...work, askedBy }).catch((cause: unknown) => {
        const writer = volumes.find(ref)?.writer
        if (!(cause instanceof AgentError && cause.code === 'failed') || writer === undefined) throw cause
        const here = volumes.network.members.nameOf(volumes.network.self)
        throw new AgentError('taken', cause.message, {
          cause,
          next: `A container on ${writer.node} may still be writing to it. If that machine is lost, run \`agent volume attach ${name}\` on ${here} to continue from the newest copy.`,
        })
      })
    }
  }

  async beforeStart(instance: Supplied, signal: AbortSignal): Promise<void> {
    if (instance.replicated.size === 0) return
    await this.#lease(instance, signal)
    for (const name of instance.replicated.keys()) await this.pathOf(instance, name, signal)
  }

  /** Where Podman finds one of the instance's volumes. */
  pathOf(instance: Supplied, name: string, signal: AbortSignal): Promise<string> {
    return this.#mount(this.#refOf(instance, name), signal)
  }

  /** The same for a member that wants the files of a volume which is attached here. */
  async pathFor(name: string, { asker, signal }: Work): Promise<string> {
    await this.#expectUsable(name, peerIdOf(asker.member.key))
    return await this.#mount(name, signal)
  }

  describe(body: InstanceBody): InstanceBody {
    const why = this.#behind.get(slotName(body))
    return why === undefined ? body : { ...body, state: 'waiting', why }
  }

  /** Removes what a crash has left of `#seed`. */
  async sweep(): Promise<void> {
    const { podman, owner } = this.#deps
    for (const { Name } of await localVolumes(podman))
      if (Name.startsWith(`${owner}-seed-`) && !this.#seeding.has(Name)) await this.#removeSeed(Name)
  }

  async #bind(instance: Preparation, name: string, work: Pick<Work, 'step' | 'signal'>): Promise<void> {
    const { volumes, seats } = this.#deps
    const seated = instance.isTakeover && new Map(seats.guarding(instance)?.fields.volumeIds).get(name)
    const { id } = this.#find(instance, name, seated)
    const ref = `${name}.${id}`
    const asked = { ...work, askedBy: instance.askedBy }
    await this.#expectUsable(name, instance.askedBy, ref)
    if (!instance.isTakeover) {
      await volumes.attach(ref, 'move', asked)
      return void instance.replicated.set(name, { id })
    }
    const { takenMs, isComplete } = await this.#takeOver(instance, ref, asked)
    const ageSeconds = Math.max(0, Math.round((Date.now() - takenMs) / 1_000))
    instance.replicated.set(name, isComplete ? { id } : { id, ageSeconds })
    if (!isComplete) volumes.network.log.warn({ app: instance.name, volume: name, ageSeconds }, 'failover.copy_used')
  }

  /** Waits while the newest copy is far behind: until the volume's machine is back, or a person attaches the volume. */
  async #takeOver(instance: Supplied, ref: string, work: Pick<Work, 'step' | 'signal'>): Promise<Attached> {
    const { askedBy } = instance
    try {
      for (;;) {
        await this.#lease(instance, work.signal)
        this.#expectAsker(ref, askedBy)
        try {
          const seat = this.#deps.seats.guarding(instance)
          const isUnwitnessed = seat?.fields.left !== undefined && seat.fields.left === seat.election.term?.from
          return await this.#deps.volumes.attach(ref, 'anyway', { ...work, askedBy, isUnattended: true, isUnwitnessed })
        } catch (error) {
          if (!(error instanceof AgentError && error.code === 'unavailable')) throw error
          this.#behind.set(slotName(instance), `${error.message}. ${error.next}`.slice(0, WHY_LENGTH_MAX))
        }
        await delay(BEHIND_MS, undefined, { signal: work.signal })
      }
    } finally {
      this.#behind.delete(slotName(instance))
    }
  }

  async #mount(ref: string, signal: AbortSignal): Promise<string> {
    const { uid } = await this.#deps.podman.engine()
    return await this.#deps.volumes.mount(ref, uid, signal)
  }

  /** With the id, since two volumes can get the same name during a partition. */
  #refOf(instance: Supplied, name: string): string {
    return `${name}.${this.#find(instance, name).id}`
  }

  /** @throws {AgentError} `not-found` */
  #find({ name: app, replicated }: Supplied, name: string, id = replicated.get(name)?.id) {
    const volume = this.#deps.volumes.find(`${name}.${id ?? ''}`)
    if (volume !== undefined) return volume
    throw new AgentError(
      'not-found',
      `the replicated volume ${name} of ${app} has been deleted, or is hidden from this machine`,
      {
        next: `\`agent volume ls\` lists the volumes. To start with other data, remove the app and deploy it again.`,
      },
    )
  }

  /** @throws {AgentError} `not-allowed` unless the member could have this node attach the volume */
  #expectAsker(ref: string, askedBy: string): void {
    const { volumes } = this.#deps
    const refusal = refusalOf(volumes, askedBy, volumes.volumeOf(ref).key, 'attach')
    if (refusal !== undefined) throw refusal
  }

  /** @throws {AgentError} */
  async #expectUsable(name: string, askedBy: string, ref = name): Promise<void> {
    this.#expectAsker(ref, askedBy)
    const { volumes, plain } = this.#deps
    const { members, self } = volumes.network
    if (await plain.has(name))
      throw new AgentError('taken', `it has a plain volume ${name}, which the replicated volume ${name} would hide`, {
        next: `Give the replicated volume another name, or delete the plain one and its data with \`agent volume rm ${name} --node ${members.nameOf(self)}\`.`,
      })
    await volumes.expectDisks()
  }

  async #lease(instance: Supplied, signal: AbortSignal): Promise<void> {
    using _waiting = this.#wait(instance)
    await this.#deps.seats.beforeStart(instance, signal)
  }

  #wait({ container }: Supplied): Disposable {
    this.#waiting.add(container)
    return { [Symbol.dispose]: () => void this.#waiting.delete(container) }
  }

  #using(name: string): Instance[] {
    return this.#deps.instances().filter(({ assignment, replicated, isDraining, status, pausedMs }) => {
      const { container, ended } = assignment
      const id = replicated.get(name)?.id
      if (id === undefined || this.#waiting.has(container) || pausedMs !== undefined) return false
      // One that cannot start without the volume must not keep it from coming back.
      return isDraining || (ended === undefined && (status.state !== 'failed' || this.isHere(`${name}.${id}`)))
    })
  }

  /** Its supervisor then fails to start it, and says where the volume is. */
  async #stop({ assignment: { container }, supervisor }: Instance): Promise<void> {
    await this.#deps.podman.find('POST', `/containers/${container}/stop`, { query: { timeout: STOP_SECONDS } })
    supervisor?.ended()
  }

  /** The agent's user cannot enter the mount. On btrfs, a directory has the size 0 exactly if it is empty. */
  async #isEmpty(container: string, path: string): Promise<boolean> {
    return (await statIn(this.#deps.podman, container, path))?.size === 0
  }

  /**
   * Has Podman give an empty volume the image's files and owner, as a named volume of a container that never starts. The app itself cannot use a
   * named volume: Podman 4 would reset the owner of its top directory on each new machine.
   */
  async #seed({ image, user }: ContainerSpec, { source, path }: Mount): Promise<void> {
    const { podman, owner } = this.#deps
    const name = `${owner}-seed-${randomBytes(6).toString('hex')}`
    await using made = new AsyncDisposableStack()
    this.#seeding.add(name)
    made.defer(() => void this.#seeding.delete(name))
    made.defer(() => this.#removeSeed(name))
    const Options = { type: 'bind', o: 'bind', device: source }
    await podman.call('POST', '/volumes/create', { json: { Name: name, Options } })
    const volumes = [{ Name: name, Dest: path }]
    const idle = { entrypoint: ['/proc/self/exe'], work_dir: '/', systemd: 'false', netns: { nsmode: 'none' } }
    const json = { name, image, user, volumes, image_volume_mode: 'ignore', ...idle }
    await podman.call('POST', '/containers/create', { json })
    await podman.call('POST', `/containers/${name}/init`)
  }

  /** Podman only unmounts such a volume, and leaves its files. */
  async #removeSeed(name: string): Promise<void> {
    await removeContainer(this.#deps.podman, name)
    await this.#deps.podman.find('DELETE', `/volumes/${name}`)
  }
}
