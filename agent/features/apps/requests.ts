/** Carries out what the local API is asked about apps, on whichever members run them. */

import { PassThrough } from 'node:stream'
import { manifestCid } from '../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../protocols/error.ts'
import {
  decodeApp,
  type Environment,
  encodeApp,
  ID_PATTERN,
  type Image,
  imageText,
} from '../../../protocols/run/app.ts'
import { AUTHORS_MAX, CHUNK_BYTES_MAX, type RunInput } from '../../../protocols/run/exchange.ts'
import { slotName } from '../../../protocols/run/instance.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { eachInSlices } from '../../base/slices.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { intended } from '../../tools/config/nearest.ts'
import type { PublishResult } from '../artifacts/schemas.ts'
import { serviceName } from '../services/internal-names.ts'
import type { AppClosures } from './closures.ts'
import { type Deployment, defaultName, deploy, type Site } from './deploy.ts'
import type { Deployed } from './deployed.ts'
import { idOf, type Placed } from './directory.ts'
import { whyNoTakeover } from './failover/groups.ts'
import type { Seats } from './failover/seats.ts'
import type { Host } from './host/host.ts'
import { missingProgramIn } from './host/instance.ts'
import { isPrivileged } from './host/rights.ts'
import { isServing } from './host/supervisor.ts'
import { type AppImages, isNetworkImage } from './images.ts'
import type { Projects } from './projects/projects.ts'
import type { PublishedApps } from './published.ts'
import { expectNoConflict } from './replaced.ts'
import type {
  AppDraft,
  AppPublication,
  DeployEvent,
  DeployRequest,
  ExecMessage,
  ExecReply,
  InstanceList,
  InstanceView,
  LogLine,
  LogQuery,
  MoveRequest,
  Ref,
  StatsList,
} from './schemas.ts'
import type { Vpcs } from './vpc/start.ts'
import { adoptionHint, wantsText } from './wants.ts'

/** For a node's record to arrive after its reply, so that the next command sees the change. */
const RECORD_MS_MAX = 3_000
/** For a request that changes nothing. */
const READ_MS_MAX = 15_000
/** Measurements under way at once. */
const STATS_AT_ONCE = 16

export type RunSite = Site & {
  images: AppImages
  closures: Pick<AppClosures, 'pin'>
  projects: Projects
  vpcs: Vpcs
  seats: Seats
  host: Pick<Host, 'find'>
}
type Networks = Pick<RunningNetworks, 'find' | 'onlyClosed' | 'expectOneClosed' | 'byDefault' | 'missingByDefault'>
type Filter = { ref?: string | undefined; project?: string | undefined; network?: string | undefined }
type Found = { site: RunSite; instances: Placed[] }
type ExecSocket = {
  messages: AsyncIterable<ExecMessage | Uint8Array>
  send: (message: ExecReply | Uint8Array) => Promise<void>
  signal: AbortSignal
}

export class RunRequests {
  readonly #networks: Networks
  readonly #sites: ReadonlyMap<string, RunSite>
  readonly #published: PublishedApps
  readonly #deployed: Deployed

  /** `sites` has the running closed networks, by id. */
  constructor(networks: Networks, sites: ReadonlyMap<string, RunSite>, published: PublishedApps, deployed: Deployed) {
    this.#deployed = deployed
    this.#published = published
    this.#networks = networks
    this.#sites = sites
  }

  async deploy(request: DeployRequest, emit: (event: DeployEvent) => void, signal: AbortSignal): Promise<void> {
    const { app, cid, published, from, network, ...rest } = request
    const site = this.onlySite(network)
    const { directory } = site
    const note = (text: string) => emit({ type: 'note', text })
    const current = request.name === undefined ? [] : directory.current(request.name)
    const { manifest, origin } = app
      ? { manifest: await bake(site, app, current, note, signal, request.pull !== undefined), origin: undefined }
      : await this.#manifestOf(site, request, note, signal)
    const name = request.name ?? defaultName(decodeApp(manifest), published)
    if (request.name === undefined && directory.of(name).length > 0)
      throw new AgentError('taken', `an app called ${name} exists already`, {
        next: `Add \`--name ${name}\` to update it, or give this one another name.`,
      })
    const isJob = decodeApp(manifest).restart === undefined
    // A service can be deployed again without its compose file.
    const own = manifestCid(manifest).toString()
    const project = request.project ?? current.find((one) => one.app === own || one.earlier === own)?.project
    const wanted = { ...rest, name, project, manifest, origin, isUnnamed: isJob && request.name === undefined }
    await this.#deployAndReport(site, wanted, emit, signal).catch((error: unknown) => {
      throw wanted.isUnnamed ? withLastingName(error, name, request) : error
    })
  }

  /**
   * Deploys one replica again, as it is, on another node. The manifest is whatever its node says, and it will run with this node's rights. So
   * the user must have deployed it here, or name it by the instance's id, or else it gets no more than its authors could.
   */
  async move(
    request: MoveRequest,
    emit: (event: DeployEvent) => void,
    signal: AbortSignal,
    options: Pick<DeployRequest, 'movesWith' | 'unit' | 'dryRun' | 'fetches'> = {},
  ): Promise<void> {
    const { node, force } = request
    this.#expectNamed(request.network)
    const { site, instances } = this.reachable(request)
    const instance = instances[0] as Placed
    const { name, slot, peerId, app: cid, project, failover, state } = instance
    if (instances.length > 1)
      throw new AgentError('usage', `${name} has ${instances.length} replicas`, {
        next: `Move one at a time, as in \`agent move ${name}.${slot} ${node}\`.`,
      })
    const { app: manifest, askedBy = peerId, authors: earlier = [] } = await manifestOf(site, cid, signal, instances)
    const app = decodeApp(manifest)
    const { restart, binds = [] } = app
    // Many compose files give their servers no `restart`.
    if (restart === undefined && (project === undefined || state === 'exited')) {
      const command = project === undefined ? `run ${cid} --name ${name}` : 'up'
      throw new AgentError('usage', `${name} is a job, and would begin again on ${node}`, {
        next: `It ${wantsText(app)}. To run it again, run \`agent ${command} --node ${node}\`.`,
      })
    }
    const bind = binds.find(({ readOnly }) => !readOnly)
    if (bind !== undefined && !force)
      throw new AgentError(
        'usage',
        `${name} writes to ${bind.source} on ${site.hosts.nameOf(peerId)}, which does not move`,
        {
          next: `To use that path of ${node} instead, add --force.`,
        },
      )
    const same = { name, slot, manifest, project, failover: failover !== undefined, isUnnamed: false }
    const authors = [...new Set([peerId, askedBy, ...earlier])].filter((one) => one !== site.network.self)
    const isChosen = request.ref === idOf(instance) || this.#deployed.has(site.network.id, name, cid)
    const origin = {
      authors,
      text: `${name} on ${site.hosts.nameOf(peerId)} is not an app that this machine deployed, and would get rights by moving`,
      next: `It ${wantsText(app)}. If you trust it, name it by its id: \`agent move ${idOf(instance)} ${node}\`.`,
    }
    if (!isChosen && authors.length > AUTHORS_MAX)
      throw new AgentError('limit', `${name} has passed through too many members to check their grants`, {
        next: origin.next,
      })
    const wanted = { ...same, ...options, nodes: [node], force, ...(!isChosen && authors.length > 0 && { origin }) }
    if (wanted.origin && !wanted.dryRun) {
      const names = authors.map((one) => site.hosts.nameOf(one)).join(' and ')
      emit({
        type: 'note',
        text: `${name} goes on needing the grants of ${names}, so deploy it again before you revoke any of them`,
      })
    }
    await this.#deployAndReport(site, wanted, emit, signal)
  }

  async publish(asked: AppPublication, signal: AbortSignal): Promise<PublishResult> {
    const { ref } = asked
    this.#expectNamed(asked.network)
    // `network` says where to publish. On a node in several networks, a name is looked up only there.
    const named = this.#networks.onlyClosed()?.name ?? asked.network
    const holding = [...this.#sites.values()].flatMap((site) => {
      const byName = site.network.name === named ? site.directory.current(ref)[0] : undefined
      const one = byName ?? site.directory.list().find(({ app }) => app === ref)
      return one === undefined ? [] : [{ site, one }]
    })
    const found = holding.find(({ site }) => site.network.name === named) ?? holding[0]
    if (found === undefined)
      throw new AgentError('not-found', `there is no app ${ref}${named === undefined ? '' : ` in ${named}`}`, {
        next: '`agent ps` lists the apps. For one in another network, give the CID that `agent ps --json` shows.',
      })
    const { site, one } = found
    const { app: manifest } = await manifestOf(site, one.app, signal)
    const app = decodeApp(manifest)
    // Others trust a published app as far as they trust its publisher. Even a plain container may name an image that is private somewhere.
    if (ref !== one.app && !this.#deployed.has(site.network.id, one.name, one.app))
      throw new AgentError('not-allowed', `${ref} is not an app that this machine deployed; it ${wantsText(app)}`, {
        next: `If you trust it, publish it by its CID: ${one.app}`,
      })
    return await this.#published.publish(manifest, site.network, { ...asked, name: asked.name ?? one.name }, signal)
  }

  async list(asked: Filter): Promise<InstanceList> {
    const found = this.#all(asked)
    const notes = found
      .flatMap(({ site }) => lapseOf(site.network) ?? [])
      .map(({ message, next }) => `${message}, so the others look offline. ${next}`)
    const instances: InstanceView[] = []
    for (const { site, instances: placed } of found) {
      const view = viewer(site)
      await eachInSlices(placed, (one) => instances.push(view(one)))
    }
    return { instances, ...(notes.length > 0 && { notes }) }
  }

  /** One replica after the other, so that the others go on serving. */
  async change(op: 'start' | 'stop' | 'rollback', ref: Ref, signal: AbortSignal): Promise<InstanceList> {
    this.#expectNamed(ref.network)
    const { site, instances } = this.reachable(ref)
    const first = instances.find(({ earlier }) => earlier === undefined)
    const isMixed = instances.some(({ earlier }) => earlier !== undefined)
    if (op === 'rollback' && first !== undefined)
      throw new AgentError('not-found', `${first.name} has no earlier version on ${site.hosts.nameOf(first.peerId)}`, {
        next: `Run the version that you want with \`agent run\`.${isMixed ? ' A replica that was added later has never run the one before.' : ''}`,
      })
    const placed: Placed[] = []
    for (const { name, slot, peerId, key } of instances) {
      const { instance } = await site.hosts.ask(peerId, { op, name, slot }, 'instance', { signal })
      placed.push({ ...instance, name, slot, peerId, key })
    }
    return await settled(site, placed)
  }

  /** Removes what it can reach before it reports an offline node, or a volume that stays. */
  async remove(ref: Ref & { volumes: boolean; project?: string }, signal: AbortSignal): Promise<InstanceList> {
    this.#expectNamed(ref.network)
    const { site, instances: named } = this.#find(ref)
    // Any member with run:start can add a replica of another app to a project.
    const instances = named.filter(({ project }) => project === (ref.project ?? project))
    const removed = online(site, instances)
    const views = removed.map(viewer(site))
    const leftovers: AgentError[] = []
    for (const { name, slot, peerId } of removed)
      try {
        await site.hosts.ask(peerId, { op: 'remove', name, slot, withVolumes: ref.volumes }, 'removed', { signal })
      } catch (error) {
        // The replica is gone, and only a volume has stayed.
        if (!(ref.volumes && error instanceof AgentError && error.code === 'taken')) throw error
        leftovers.push(error)
      }
    const { id } = site.network
    for (const { name } of removed) this.#deployed.noteReplicas(id, name, this.#deployed.replicasOf(id, name) - 1)
    await site.directory.settled(() => removed.every((one) => recordOf(site, one) === undefined), RECORD_MS_MAX)
    // A former holder cannot start again once its group has ended, and removes its copy when it is back.
    const isEnded = (former: Placed) =>
      former.failover !== undefined &&
      removed.some(
        (one) => one.slot === former.slot && one.epoch > former.epoch && !site.directory.isRival(former, one),
      )
    const away = instances.find((one) => !removed.includes(one) && !isEnded(one))
    const failures = away === undefined ? leftovers : [...leftovers, offline(site, away)]
    if (failures.length > 1)
      throw new AgentError('failed', failures.map(({ message }) => message).join('; '), {
        next: [...new Set(failures.flatMap(({ next }) => next ?? []))].join(' '),
      })
    if (failures[0] !== undefined) throw failures[0]
    return { instances: views }
  }

  async *logs({ ref, network, timestamps, latest, ...query }: LogQuery, signal: AbortSignal): AsyncGenerator<LogLine> {
    const { site, instances } = this.reachable({ ref, network }, { isPartial: true })
    const lines = new PassThrough({ objectMode: true }).setMaxListeners(0)
    const write = (line: LogLine) =>
      new Promise<void>((resolve, reject) => void lines.write(line, (error) => (error ? reject(error) : resolve())))
    const over = new AbortController()
    const read = async ({ name, slot, peerId }: Placed) => {
      const from = { name, slot, node: site.hosts.nameOf(peerId) }
      const request = {
        op: 'logs',
        name,
        slot,
        ...query,
        ...(timestamps && { timestamps }),
        ...(latest && { latest }),
      } as const
      const { exitCode = null } = await site.hosts.ask(peerId, request, 'ended', {
        signal: AbortSignal.any([signal, over.signal]),
        async onReply(reply) {
          if (reply.type === 'output')
            await write({ type: 'output', ...from, stream: reply.stream, data: base64Of(reply.bytes) })
        },
      })
      await write({ type: 'ended', ...from, exitCode })
    }
    const readAll = async () => {
      if (query.follow) await Promise.all(instances.map(read))
      else for (const one of instances) await read(one)
    }
    readAll().then(
      () => lines.end(),
      (error: Error) => lines.destroy(error),
    )
    try {
      yield* lines
    } finally {
      over.abort(new AgentError('cancelled', 'the client disconnected'))
    }
  }

  async stats(asked: Filter, signal: AbortSignal): Promise<StatsList> {
    const all = this.#all(asked).flatMap(({ site, instances }) => {
      const view = viewer(site)
      return online(site, instances)
        .filter((one) => isServing(one) || ['starting', 'unhealthy'].includes(one.state))
        .map((one) => ({ site, one, view }))
    })
    const measure = async ({ site, one, view }: (typeof all)[number]) => {
      const request = { op: 'stats', name: one.name, slot: one.slot } as const
      try {
        const { usage } = await site.hosts.ask(one.peerId, request, 'usage', {
          signal: withTimeout(READ_MS_MAX, signal),
        })
        return { ...view(one), usage, error: null }
      } catch (error) {
        signal.throwIfAborted()
        return { ...view(one), usage: null, error: reasonOf(error) }
      }
    }
    const instances: StatsList['instances'] = []
    for (let at = 0; at < all.length; at += STATS_AT_ONCE)
      instances.push(...(await Promise.all(all.slice(at, at + STATS_AT_ONCE).map(measure))))
    return { instances }
  }

  /** In the first replica that serves, unless the reference names one. */
  async exec(ref: Ref & { isConfined: boolean }, { messages, send, signal }: ExecSocket): Promise<void> {
    this.#expectNamed(ref.network)
    const { site, instances } = this.reachable(ref, { isPartial: true })
    const { name, slot, peerId } = instances.find(isServing) ?? (instances[0] as Placed)
    const rest = messages[Symbol.asyncIterator]()
    const { value: first } = (await rest.next()) as IteratorResult<ExecMessage | Uint8Array, undefined>
    if (first === undefined || first instanceof Uint8Array || first.type !== 'command')
      throw new AgentError('usage', 'the first message must be { "type": "command", "command": [...] }')
    // After the wait for that message, since the caller chooses how long that takes.
    const own = peerId === site.network.self ? site.host.find({ name, slot }) : undefined
    if (ref.isConfined && own !== undefined && isPrivileged(own.app))
      throw new AgentError('not-allowed', `${name} is privileged, so a command in it concerns all of this machine`, {
        next: 'Run it without --on, or on that machine.',
      })
    const { type, ...command } = first
    const [program] = command.command
    let hasOutput = false
    let isMissing = false
    const { exitCode = -1 } = await site.hosts.ask(peerId, { op: 'exec', name, slot, ...command }, 'ended', {
      signal,
      input: inputOf({ [Symbol.asyncIterator]: () => rest }),
      async onReply(reply) {
        if (reply.type !== 'output') return
        // Podman reports a missing program as if that were the program's output.
        const text = hasOutput ? '' : Buffer.from(reply.bytes).toString()
        if (/^Error: read unixpacket \S+\/attach: read: connection reset by peer\s*$/.test(text)) return
        if (/\b(runc|crun|OCI runtime|exec failed)\b/.test(text) && missingProgramIn(text) === program) {
          isMissing = true
          return
        }
        hasOutput = true
        await send(reply.stream === 'stdout' ? reply.bytes : { type: 'stderr', data: base64Of(reply.bytes) })
      },
    })
    if (isMissing) {
      const text = `agent: ${name} has no program "${program}".${program === 'bash' ? ' Try sh.' : ''}${command.terminal ? '\r' : ''}\n`
      await send({ type: 'stderr', data: base64Of(Buffer.from(text)) })
    }
    await send({ type: 'ended', exitCode })
  }

  async #deployAndReport(site: RunSite, wanted: Deployment, emit: (event: DeployEvent) => void, signal: AbortSignal) {
    const { network, directory } = site
    const { name, manifest } = wanted
    const cid = manifestCid(manifest).toString()
    const ownReplicas = this.#deployed.replicasOf(network.id, name)
    const placed = await deploy({ site, wanted: { ...wanted, ownReplicas }, emit, signal })
    if (placed.length > 0 && wanted.slot === undefined) this.#deployed.noteReplicas(network.id, name, placed.length)
    if (placed.length > 0 && wanted.origin === undefined && !wanted.isUnnamed)
      this.#deployed.add(network.id, name, cid, decodeApp(manifest).image?.digest)
    const { instances } = await settled(site, placed)
    const known = () => online(site, directory.of(name)).filter(({ slot }) => slot === (wanted.slot ?? slot))
    if (placed.length > 0) await directory.settled(() => known().length <= placed.length, RECORD_MS_MAX)
    // Many compose files give their servers no `restart`, and `agent run` removes a job at Ctrl-C.
    const isJob = decodeApp(manifest).restart === undefined && wanted.project === undefined
    emit({ type: 'done', name, cid, isJob, instances })
  }

  /** An app that runs in the network needs no publisher. */
  async #manifestOf(site: Site, request: DeployRequest, note: (text: string) => void, signal: AbortSignal) {
    const { cid, published, from } = request
    const { network, directory } = site
    const ref = cid ?? published ?? ''
    const isPublished = from !== undefined || this.#published.has(ref, network)
    const isRunning = from === undefined && directory.list().some(({ app, earlier }) => app === ref || earlier === ref)
    if (isPublished || !isRunning)
      try {
        return await this.#published.get({ ref, network, from }, note, signal)
      } catch (error) {
        // Any member can list the CID without having it.
        if (!isRunning || signal.aborted) throw error
      }
    return { manifest: (await manifestOf(site, ref, signal)).app, origin: undefined }
  }

  #all({ ref, project, network }: Filter): Found[] {
    if (ref !== undefined) return [this.#find({ ref, network })]
    if (project === undefined) return this.sitesOf(network).map((site) => ({ site, instances: site.directory.list() }))
    // `agent up` and `agent down` act on this list.
    const site = this.#meantSite(network)
    return site ? [{ site, instances: site.directory.list().filter((one) => one.project === project) }] : []
  }

  /** Without a network, looks in the default one. @throws {AgentError} `not-found`; `usage` */
  #find({ ref, network }: Ref): Found {
    const matches = (one: Placed) => one.name === ref || slotName(one) === ref
    const inSite = ({ directory }: Site) =>
      ID_PATTERN.test(ref)
        ? directory.list().filter((one) => idOf(one) === ref)
        : directory.of(ref.split('.')[0] ?? '').filter(matches)
    const site =
      network === undefined ? this.#sites.get(this.#networks.byDefault()?.id ?? '') : this.sitesOf(network)[0]
    const instances = site === undefined ? [] : inSite(site)
    if (site === undefined || instances.length === 0) {
      const has = ({ id }: { id: string }) => this.sitesOf(id).flatMap(inSite).length > 0
      const missing = network === undefined ? this.#networks.missingByDefault(`app ${ref}`, has) : undefined
      if (missing !== undefined) throw missing
      const names = site?.directory.list().map(({ name }) => name) ?? []
      // A compose service is called PROJECT-SERVICE.
      const near = names.find((name) => name.endsWith(`-${ref}`)) ?? intended(ref, names)
      throw new AgentError('not-found', `no app ${JSON.stringify(ref)} is known`, {
        next: near === undefined ? '`agent ps` lists the apps.' : `Did you mean ${near}?`,
      })
    }
    return { site, instances }
  }

  /** The current instances. Their nodes must all be online, or with `isPartial` at least one. */
  reachable(ref: Ref, { isPartial = false } = {}): Found {
    const { site, instances: all } = this.#find(ref)
    expectNoConflict(site, all)
    const current = all.filter(({ slot }, at) => all[at - 1]?.slot !== slot)
    const instances = online(site, current)
    const away = current.find((one) => !instances.includes(one))
    if (away !== undefined && (!isPartial || instances.length === 0)) throw offline(site, away)
    return { site, instances }
  }

  sitesOf(network: string | undefined): RunSite[] {
    if (network === undefined) return [...this.#sites.values()]
    const site = this.#sites.get(this.#networks.find(network).id)
    if (site === undefined) throw new AgentError('usage', 'apps run in private networks only, not in the open one')
    return [site]
  }

  onlySite(network: string | undefined): RunSite {
    const site = this.#meantSite(network)
    if (site === undefined)
      throw new AgentError('usage', 'apps run in a network, and this machine is not in one yet', {
        next: 'Run `agent network create home`, or `agent join`.',
      })
    return site
  }

  /** @throws {AgentError} `usage` if none is named and this node is in several */
  #meantSite(network: string | undefined): RunSite | undefined {
    this.#expectNamed(network)
    return this.sitesOf(network)[0]
  }

  /** For whatever changes an app. @throws {AgentError} `usage` if no network is named and this node is in several */
  #expectNamed(network: string | undefined): void {
    if (network === undefined) this.#networks.expectOneClosed()
  }
}

/** `current` are the instances that the app replaces. */
async function bake(
  site: RunSite,
  draft: AppDraft,
  current: Placed[],
  note: (text: string) => void,
  signal: AbortSignal,
  isFresh: boolean,
) {
  const { image, environments: named = [], ...fields } = draft
  if (image === undefined && named.length > 0 && !fields.command?.length && !fields.entrypoint?.length)
    throw new AgentError('usage', 'an app without an image needs a command', {
      next: 'Put it after --, as in `agent run --env-path hello -- hello`.',
    })
  const environments: Environment[] = []
  for (const text of named) environments.push(await site.closures.pin(text, signal))
  const onHub = (theirs: Image) => expectNoSwitch(site, current, theirs, signal)
  const pinned = image === undefined ? {} : { image: await site.images.pin(image, note, signal, onHub, isFresh) }
  try {
    return encodeApp({ ...fields, ...pinned, environments })
  } catch (cause) {
    throw cause instanceof WireError ? new AgentError('usage', `invalid app: ${cause.message}`, { cause }) : cause
  }
}

/**
 * A repository vanishes with the member that pushed it, and on Docker Hub its name belongs to a stranger. This node may have joined too late to
 * remember it.
 *
 * @throws {AgentError} `not-found` if an instance runs an image of the network
 */
async function expectNoSwitch(site: Site, current: Placed[], theirs: Image, signal: AbortSignal): Promise<void> {
  const own = current.find(({ source }) => isNetworkImage(source))
  if (own === undefined) return
  const { name, source, app: cid, failover } = own
  const keep = await manifestOf(site, cid, signal, current).then(
    ({ app }) => ` Or keep ${name} as it is. ${adoptionHint(name, decodeApp(app), cid, failover !== undefined)}`,
    () => '',
  )
  const network = site.network.name
  throw new AgentError(
    'not-found',
    `${name} runs ${source} of ${network}, which has no image by the name that you gave; ${imageText(theirs)} may be a stranger’s`,
    {
      next: `If you mean that one, write its name in full. Otherwise push yours to ${network}: \`agent image ls\` lists what is there.${keep}`,
    },
  )
}

/** A grant for a job's random name would be of no use to the next run. */
function withLastingName(error: unknown, name: string, { app }: DeployRequest): unknown {
  if (!(error instanceof AgentError && error.next?.includes('agent allow') && error.next.includes(name))) return error
  const lasting = name.replace(/\d+$/, 'job')
  const flags = `--name ${lasting}${app === undefined ? '' : ' --restart no'}`
  const next = `This job gets a new name each time, so add \`${flags}\`. ${error.next.replaceAll(name, lasting)}`
  return new AgentError(error.code, error.message, { cause: error, next })
}

/** Gets an app's manifest from a member that runs it. @throws {AgentError} `not-found`, or that member's refusal */
async function manifestOf(site: Site, cid: string, signal: AbortSignal, among = site.directory.list()) {
  let failure: unknown = new AgentError('not-found', `no member that is online has the app ${cid}`, {
    next: '`agent ps --json` shows the CID of each app.',
  })
  for (const { name, slot, peerId, app, earlier } of online(site, among)) {
    if (app !== cid && earlier !== cid) continue
    try {
      const asking = { signal: withTimeout(READ_MS_MAX, signal) }
      const reply = await site.hosts.ask(peerId, { op: 'app', name, slot, cid }, 'app', asking)
      if (manifestCid(reply.app).toString() === cid) return reply
    } catch (error) {
      signal.throwIfAborted()
      if (error instanceof AgentError) failure = error
    }
  }
  throw failure
}

/** Waits for the records of instances that have just changed. */
async function settled(site: RunSite, placed: readonly Placed[]): Promise<InstanceList> {
  const hasArrived = (one: Placed) => {
    const known = recordOf(site, one)
    if (known?.failover?.group !== one.failover?.group) return false
    return known?.app === one.app && (known.state === one.state || known.since > one.since)
  }
  await site.directory.settled(() => placed.every(hasArrived), RECORD_MS_MAX)
  return { instances: placed.map(viewer(site)) }
}

function recordOf({ directory }: Site, { name, slot, peerId }: Placed): Placed | undefined {
  return directory.of(name).find((one) => one.slot === slot && one.peerId === peerId)
}

function online({ hosts }: Site, instances: readonly Placed[]): Placed[] {
  return instances.filter(({ peerId }) => hosts.isOnline(peerId))
}

/** Looks through the volumes and each app's instances only once, for any number of views: members decide how many there are of all three. */
export function viewer(site: RunSite): (placed: Placed) => InstanceView {
  const shared = new Set(site.volumes.names())
  const current = new Map<string, Map<number, Placed>>()
  return (placed) => {
    const { name, slot, epoch } = placed
    const slots = current.get(name) ?? new Map(site.directory.current(name).map((one) => [one.slot, one]))
    current.set(name, slots)
    const newest = slots.get(slot) ?? placed
    return viewOf(site, placed, { shared, replaced: newest.epoch > epoch && !site.directory.isRival(placed, newest) })
  }
}

function viewOf(
  { network, hosts, seats, vpcs: { catalog } }: RunSite,
  placed: Placed,
  { shared, replaced }: { shared: ReadonlySet<string>; replaced: boolean },
): InstanceView {
  const { name, slot, peerId, app, source, volumes, vpcs, state, restarts, failover } = placed
  const group = failover && seats.get(failover.group)?.fields.group
  const why = placed.why && network.known.withFormerNames(placed.why)
  return {
    id: idOf(placed),
    network: network.name,
    name,
    slot,
    node: hosts.nameOf(peerId),
    peerId,
    online: hosts.isOnline(peerId),
    replaced,
    app,
    earlier: placed.earlier ?? null,
    source,
    project: placed.project ?? null,
    services: placed.services.map((one) => ({
      ...one,
      address: serviceName({ network: network.name, service: one.name }),
    })),
    volumes,
    replicated: (placed.replicated ?? []).map((one) => ({
      name: one.name,
      known: shared.has(one.name),
      ageSeconds: one.ageSeconds ?? null,
    })),
    vpcs,
    addresses: vpcs.flatMap((vpc) =>
      catalog.addressesOf(vpc, placed).flatMap((one) => (one.slot === slot ? [{ vpc, address: one.address }] : [])),
    ),
    state,
    // Years beyond 9999 are no ISO date.
    since: new Date(Math.min(placed.since, Date.now())).toISOString(),
    restarts,
    exitCode: placed.exitCode ?? null,
    why: (replaced ? undefined : whyNoTakeover(placed, group, hosts)) ?? why ?? null,
    failover: failover
      ? {
          standbys: failover.standbys.map((one) => hosts.nameOf(one)),
          from: failover.from ? hosts.nameOf(failover.from) : null,
          isHandover: failover.isHandover === true,
        }
      : null,
  }
}

async function* inputOf(messages: AsyncIterable<ExecMessage | Uint8Array>): AsyncGenerator<RunInput> {
  for await (const message of messages) {
    if (message instanceof Uint8Array)
      for (let at = 0; at < message.byteLength; at += CHUNK_BYTES_MAX)
        yield { type: 'input', bytes: message.subarray(at, at + CHUNK_BYTES_MAX) }
    else if (message.type !== 'command') yield message
  }
}

function base64Of(bytes: Uint8Array): string {
  return Buffer.from(bytes).toString('base64')
}

function offline({ hosts, network }: Site, { name, peerId, project, replicated = [] }: Placed): AgentError {
  const lapse = lapseOf(network)
  if (lapse !== undefined) return lapse
  const node = hosts.nameOf(peerId)
  const elsewhere =
    project !== undefined
      ? ` To run ${project} elsewhere, run \`agent up --force\` where you have its compose file.`
      : replicated.length > 0
        ? ' To run it elsewhere, attach its volumes there, and repeat its `agent run` with --force.'
        : ''
  return new AgentError('failed', `${name} is on ${node}, which is offline`, {
    next: `Try again when it is back.${elsewhere} If it is gone for good, \`agent member revoke ${node}\` forgets it and its apps.`,
  })
}
