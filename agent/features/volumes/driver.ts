/**
 * Podman's volume driver `undernet`: https://docs.docker.com/engine/extend/plugins_volume/. Its socket is beside that of the local API. The
 * service's Podmans reach it through the root helper (helpers/volumes/driver-relay.ts). A mount is for the user who connected, or whom root names.
 *
 * Podman counts its containers itself: it sends one `Mount` for the first and one `Unmount` after the last. Those in force are stored, since
 * containers outlive the agent. `Remove` deletes nothing, or `podman volume prune` would destroy the copies on all machines.
 *
 * Podman knows a volume only by its name, so the name stays with the network in which it was first found. Only `Create` changes that, which
 * Podman sends if the volume is not there. On a node in several networks, it needs `-o network=NAME`.
 */
import { once } from 'node:events'
import type { IncomingMessage, ServerResponse } from 'node:http'
import { json } from 'node:stream/consumers'
import { z } from 'zod'
import { name as volumeName } from '../../../protocols/run/app.ts'
import { parseAs } from '../../../protocols/schema.ts'
import { COPIES_MAX, SIZE_BYTES_MAX, SIZE_BYTES_MIN } from '../../../protocols/volume/limits.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { BOOT } from '../../engine/content/store/late-sync.ts'
import type { Context } from '../../engine/context.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { type Database, durably, migrate } from '../../engine/state/database.ts'
import type { Part } from '../../feature.ts'
import { peerOf, USER_HEADER } from '../../linux/sockets/socket-peer.ts'
import { SocketPlace } from '../../tools/api/socket-place.ts'
import { readCount, showSize } from '../../tools/cli/measures.ts'
import { driverSocket } from '../../tools/config/paths.ts'
import { size } from '../../tools/config/values.ts'
import type { VolumeSites } from './feature.ts'
import type { VolumeView } from './schemas.ts'
import type { Volumes } from './volumes.ts'

const { createServer } = process.getBuiltinModule('node:http')

/** A request holds a name and a few options. */
const BODY_BYTES_MAX = 16 * 1024
/** Each Podman command opens one. */
const CONNECTIONS_MAX = 64
const REQUEST_MS_MAX = 10_000
const CONTENT_TYPE = 'application/vnd.docker.plugins.v1.2+json'

const STEPS = [
  `CREATE TABLE volume_driver_mounts (
    network TEXT NOT NULL, name TEXT NOT NULL, uid INTEGER NOT NULL, boot TEXT NOT NULL, PRIMARY KEY (network, name, uid)
  ) STRICT;`,
  `CREATE TABLE volume_driver_names (name TEXT PRIMARY KEY, network TEXT NOT NULL) STRICT;
  INSERT OR IGNORE INTO volume_driver_names SELECT name, network FROM volume_driver_mounts;`,
]

const named = z.object({ Name: volumeName })
const creation = named.extend({
  Opts: z.strictObject({ size: z.string(), copies: z.string(), network: z.string() }).partial().nullish(),
})

type Found = { site: Volumes; volume: VolumeView }

export function startDriver({ config, db, log }: Context<{ socket: string }>, deps: VolumeSites): Part {
  const driver = new Driver(db, deps)
  const answer = async (request: IncomingMessage, response: ServerResponse) => {
    const gone = new AbortController()
    response.once('close', () => gone.abort(new AgentError('cancelled', 'Podman disconnected')))
    let reply: object
    try {
      const peer = peerOf(request.socket).uid
      const uid = peer === 0 ? Number(request.headers[USER_HEADER] ?? 0) : peer
      reply = await driver.answer(request.url ?? '', await bodyOf(request), uid, gone.signal)
    } catch (error) {
      response.statusCode = 500
      reply = { Err: errorText(error) }
    }
    response.setHeader('content-type', CONTENT_TYPE).end(JSON.stringify(reply))
  }
  return {
    join(network, stack) {
      if (network instanceof ClosedNetwork) stack.use(driver.serve(deps.of(network)))
    },
    async open(stack) {
      try {
        const place = stack.use(await SocketPlace.claim(driverSocket(config.socket)))
        const server = createServer({ requestTimeout: REQUEST_MS_MAX }, (...args) => void answer(...args))
        server.maxConnections = CONNECTIONS_MAX
        await once(server.listen(place.temporaryPath), 'listening')
        stack.defer(() => server.close().closeAllConnections())
        place.publish(0o600)
      } catch (error) {
        log.warn({ reason: reasonOf(error) }, 'volume_driver.listen_failed')
      }
    },
  }
}

export class Driver {
  readonly #db: Database
  readonly #deps: Pick<VolumeSites, 'siteOf'>
  readonly #sites = new Set<Volumes>()

  constructor(db: Database, deps: Pick<VolumeSites, 'siteOf'>) {
    this.#db = db
    this.#deps = deps
    migrate(db, 'volume-driver', STEPS)
    db.prepare('DELETE FROM volume_driver_mounts WHERE boot != ?').run(BOOT)
  }

  /** Offers a network's volumes until disposed. */
  serve(site: Volumes): Disposable {
    const mounts = this.#db.prepare('SELECT uid FROM volume_driver_mounts WHERE network = ? AND name = ?')
    const of = (name: string) =>
      mounts.all(site.network.id, name).map(({ uid }) => `a Podman container of the user ${Number(uid)}`)
    const stack = new DisposableStack()
    stack.use(site.addUsers({ of }))
    this.#sites.add(site)
    stack.defer(() => void this.#sites.delete(site))
    return stack
  }

  async answer(path: string, body: unknown, uid: number, signal: AbortSignal): Promise<object> {
    const find = () => this.#find(parseAs(named, body).Name)
    switch (path) {
      case '/Plugin.Activate':
        return { Implements: ['VolumeDriver'] }
      case '/VolumeDriver.Capabilities':
        return { Capabilities: { Scope: 'global' } }
      case '/VolumeDriver.List':
        return { Volumes: [...this.#sites].flatMap((site) => this.#namesIn(site).map((Name) => ({ Name }))) }
      case '/VolumeDriver.Get': {
        const { name, writer, summary } = find().volume
        return { Volume: { Name: name, Status: { attached: writer?.node ?? 'nowhere', copies: summary } } }
      }
      case '/VolumeDriver.Create':
        await this.#create(parseAs(creation, body))
        return {}
      case '/VolumeDriver.Mount':
        return { Mountpoint: await this.#mount(find(), uid, signal) }
      case '/VolumeDriver.Unmount':
      case '/VolumeDriver.Remove':
        this.#release(parseAs(named, body).Name, uid)
        return {}
      // Podman remembers what `Mount` has said.
      case '/VolumeDriver.Path':
        return {}
      default:
        throw new AgentError('usage', `the volume driver has no ${path}`)
    }
  }

  async #create({ Name: name, Opts }: z.infer<typeof creation>): Promise<void> {
    const site = this.#siteOf(name, Opts?.network)
    if (site.find(name) !== undefined) return this.#bind(name, site)
    if (Opts?.size === undefined)
      throw new AgentError('usage', `there is no volume ${name} yet`, {
        next: 'To create it, add `-o size=1GiB -o copies=2`.',
      })
    const sizeBytes = sizeOf(Opts.size)
    const copies = Opts.copies === undefined ? undefined : readCount(Opts.copies, 'copies', { min: 0, max: COPIES_MAX })
    await site.create({ name, sizeBytes, copies })
    this.#bind(name, site)
  }

  async #mount({ site, volume: { name } }: Found, uid: number, signal: AbortSignal): Promise<string> {
    // First, so that the volume cannot move away in between.
    const insert = this.#db.prepare('INSERT OR REPLACE INTO volume_driver_mounts VALUES (?, ?, ?, ?)')
    durably(this.#db, () => insert.run(site.network.id, name, uid, BOOT))
    try {
      const path = await site.mount(name, uid, signal)
      signal.throwIfAborted()
      return path
    } catch (error) {
      this.#release(name, uid)
      throw error
    }
  }

  #release(name: string, uid: number): void {
    this.#db.prepare('DELETE FROM volume_driver_mounts WHERE name = ? AND uid = ?').run(name, uid)
  }

  /** Only those that Podman has asked for: see helpers/volumes/driver-relay.ts. */
  #namesIn(site: Volumes): string[] {
    return site.names().filter((name) => this.#networkOf(name) === site.network.id)
  }

  #networkOf(name: string): string | undefined {
    const row = this.#db.prepare('SELECT network FROM volume_driver_names WHERE name = ?').get(name)
    return row && String(row.network)
  }

  #bind(name: string, { network: { id } }: Volumes): void {
    if (this.#networkOf(name) === id) return
    durably(this.#db, () => this.#db.prepare('INSERT OR REPLACE INTO volume_driver_names VALUES (?, ?)').run(name, id))
  }

  /** @throws {AgentError} `not-found`, `usage` */
  #find(name: string): Found {
    const site = this.#siteOf(name, this.#networkOf(name))
    const volume = site.find(name)
    if (volume === undefined)
      throw new AgentError('not-found', `there is no volume ${name}`, {
        next: `\`agent volume ls\` lists them. If it was deleted, run \`podman volume rm ${name}\`.`,
      })
    this.#bind(name, site)
    return { site, volume }
  }

  #siteOf(name: string, network: string | undefined): Volumes {
    return this.#deps.siteOf(network, (one) => `podman volume create --driver undernet -o network=${one} ${name}`)
  }
}

/** @throws {AgentError} `usage` */
function sizeOf(text: string): number {
  try {
    const bytes = size(SIZE_BYTES_MIN).read(text, '')
    if (bytes > SIZE_BYTES_MAX) throw new Error(`must be at most ${showSize(SIZE_BYTES_MAX)}`)
    return bytes
  } catch (cause) {
    throw new AgentError('usage', `size ${reasonOf(cause)}`, { cause })
  }
}

async function bodyOf(request: IncomingMessage): Promise<unknown> {
  const length = Number(request.headers['content-length'] ?? Number.NaN)
  if (!(length <= BODY_BYTES_MAX))
    throw new AgentError('usage', `a request needs a length of at most ${BODY_BYTES_MAX} bytes`)
  return length === 0 ? undefined : await json(request)
}

/** Podman shows this word for word. */
function errorText(error: unknown): string {
  if (error instanceof z.ZodError)
    return error.issues.map(({ path, message }) => `${path.join('.') || 'request'}: ${message}`).join('; ')
  return error instanceof AgentError && error.next ? `${error.message}. ${error.next}` : reasonOf(error)
}
