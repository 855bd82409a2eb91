/**
 * The socket that Podman knows as the volume driver `undernet`. Podman mounts whatever path a driver names, as root if root runs it, so it must
 * not hear from the agent directly. This passes each request on to ../../../features/volumes/driver.ts, and builds a new reply from the few fields that it has checked.
 *
 * Podman takes errors badly. If `List` fails or leaves out a volume, it forgets the volume, and later makes an empty local one of that name. If one
 * `Get` fails, so does `podman volume ls`. If `Unmount` fails, it counts the volume as mounted for good. So these succeed without the agent too.
 */
import { once } from 'node:events'
import { constants } from 'node:fs'
import { type FileHandle, open, stat } from 'node:fs/promises'
import type { IncomingMessage, Server } from 'node:http'
import type { Socket } from 'node:net'
import { basename, dirname, join } from 'node:path'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { Loop } from '../../../base/loop.ts'
import { Turns } from '../../../base/turns.ts'
import { O_PATH } from '../../../linux/files/exact-path.ts'
import { peerOf, USER_HEADER } from '../../../linux/sockets/socket-peer.ts'
import { isMounted } from './image.ts'
import type { KnownVolumes } from './known-volumes.ts'

const { createServer, request } = process.getBuiltinModule('node:http')

/** A request holds a name and a few options. */
const REQUEST_BYTES_MAX = 16 * 1024
/** Ample for a volume's status. */
const REPLY_BYTES_MAX = 256 * 1024
const TEXT_CHARACTERS_MAX = 1_000
/** Each Podman command opens one. Calls have the same limit, since one can outlast its connection. */
const CONNECTIONS_MAX = 512
const REQUEST_MS_MAX = 10_000
const ANSWER_MS_MAX = 300_000
/** An `Unmount` that the agent has missed is repeated until it arrives. */
const MISSED = { everyMs: 1_000, answerMsMax: 3_000, max: 1_024 }
const CONTENT_TYPE = 'application/vnd.docker.plugins.v1.2+json'

type Fields = Record<string, unknown>
/** A user's Podman, and the name of a volume. */
type Use = { uid: string; Name: string }

/** `agentSocket` is in a directory that belongs to the agent's user, and that only root can replace. */
export function createDriverRelay(agentSocket: string, mounts: string, known: KnownVolumes): Server {
  const relay = new Relay(agentSocket, mounts, known)
  const busy = new WeakSet<Socket>()
  const server = createServer({ requestTimeout: REQUEST_MS_MAX }, (incoming, response) => {
    const { socket } = incoming
    // Podman waits for each answer. Node would start on any number of requests.
    if (busy.has(socket)) return void socket.destroy()
    busy.add(socket)
    const over = new AbortController()
    response.once('close', () => over.abort())
    void relay
      .answer(incoming, over.signal)
      .catch((error) => {
        response.statusCode = 500
        return { Err: textOf(reasonOf(error)) || 'the agent gave no reason' }
      })
      .then((reply) => response.setHeader('content-type', CONTENT_TYPE).end(JSON.stringify(reply)))
      .finally(() => busy.delete(socket))
  })
  server.maxConnections = CONNECTIONS_MAX
  server.timeout = ANSWER_MS_MAX
  return server
}

class Relay {
  readonly #agentSocket: string
  readonly #mounts: string
  readonly #known: KnownVolumes
  /** The `Unmount`s that the agent has not had yet, by user and name. */
  readonly #missed = new Map<string, Use>()
  readonly #telling = new Turns()
  readonly #retry = new Loop(() => void this.#tellMissed())
  /** The pass that has not begun yet. */
  #nextTelling: Promise<void> | undefined
  #calls = 0

  constructor(agentSocket: string, mounts: string, known: KnownVolumes) {
    this.#agentSocket = agentSocket
    this.#mounts = mounts
    this.#known = known
  }

  async answer(incoming: IncomingMessage, signal: AbortSignal): Promise<object> {
    const { uid } = peerOf(incoming.socket)
    if (this.#calls >= CONNECTIONS_MAX) throw new AgentError('limit', 'the volume driver has too many calls under way')
    this.#calls++
    return await this.#answer(incoming, String(uid), signal).finally(() => this.#calls--)
  }

  async #answer(incoming: IncomingMessage, uid: string, signal: AbortSignal): Promise<object> {
    const body = await bytesOf(incoming, REQUEST_BYTES_MAX)
    const ask = () => this.#ask(incoming.url ?? '', uid, body, signal)
    const use = (): Use => ({ uid, ...named(JSON.parse(body.toString())) })
    switch (incoming.url) {
      case '/Plugin.Activate':
        return { Implements: ['VolumeDriver'] }
      case '/VolumeDriver.Capabilities':
        return { Capabilities: { Scope: 'global' } }
      case '/VolumeDriver.Path':
        return {}
      // Only what this user has asked the driver for. `podman volume reload` adopts the list, so a name from the agent or a member would capture `-v NAME:/data`.
      case '/VolumeDriver.List':
        return { Volumes: this.#known.of(uid).map((Name) => ({ Name })) }
      case '/VolumeDriver.Get':
        return { Volume: await this.#get(use(), ask) }
      case '/VolumeDriver.Create':
        await ask()
        await this.#known.add(uid, [use().Name])
        return {}
      case '/VolumeDriver.Mount':
        // An earlier `Unmount` must not arrive after this.
        await this.#tellMissed()
        if (this.#missed.has(keyOf(use()))) notRunning(undefined)
        return { Mountpoint: await mountIn(join(this.#mounts, uid), (await ask()).Mountpoint) }
      case '/VolumeDriver.Unmount':
        return await this.#unmount(use())
      case '/VolumeDriver.Remove':
        await this.#known.delete(uid, use().Name)
        return await this.#unmount(use())
      default:
        throw new Error('the volume driver has no such call')
    }
  }

  /** For a volume that Podman does not have yet, this must fail, or Podman would not send `Create`. */
  async #get({ uid, Name }: Use, ask: () => Promise<Fields>): Promise<object> {
    try {
      const { Volume } = await ask()
      await this.#known.add(uid, [Name])
      return { Name, Status: statusOf(Volume) }
    } catch (error) {
      if (!this.#known.of(uid).includes(Name)) throw error
      return { Name, Status: { problem: textOf(reasonOf(error)) } }
    }
  }

  async #unmount(use: Use): Promise<object> {
    if (this.#missed.size >= MISSED.max) notRunning(undefined)
    this.#missed.set(keyOf(use), use)
    await this.#tellMissed()
    return {}
  }

  #tellMissed(): Promise<void> {
    this.#nextTelling ??= this.#telling.take(async () => {
      this.#nextTelling = undefined
      this.#retry.cancel()
      for (const [key, { uid, Name }] of this.#missed) {
        try {
          await this.#ask('/VolumeDriver.Unmount', uid, JSON.stringify({ Name }), withTimeout(MISSED.answerMsMax))
        } catch (error) {
          // A refusal is an answer too.
          if (!(error instanceof AgentError && error.code === 'usage')) {
            this.#retry.wake(MISSED.everyMs)
            return
          }
        }
        this.#missed.delete(key)
      }
    })
    return this.#nextTelling
  }

  /** @throws {AgentError} `usage` with the agent's reason, if it refuses */
  async #ask(path: string, uid: string, body: Buffer | string, signal: AbortSignal): Promise<Fields> {
    await using socket = await openSocket(this.#agentSocket)
    const [socketPath, headers] = [`/proc/self/fd/${socket.fd}`, { [USER_HEADER]: uid }]
    const outgoing = request({ socketPath, method: 'POST', path, agent: false, headers, signal })
    // An error after the reply has begun also ends the reply.
    outgoing.on('error', () => {}).end(body)
    const [reply] = (await once(outgoing, 'response', { signal }).catch(notRunning)) as [IncomingMessage]
    const fields = fieldsOf(JSON.parse((await bytesOf(reply, REPLY_BYTES_MAX)).toString()))
    if (reply.statusCode !== 200) throw new AgentError('usage', textOf(fields.Err))
    return fields
  }
}

function keyOf({ uid, Name }: Use): string {
  return `${uid} ${Name}`
}

/** The agent could put a link to another program's socket there, and that program would take the request for root's. */
async function openSocket(path: string): Promise<FileHandle> {
  const { uid } = await stat(dirname(path)).catch(notRunning)
  const file = await open(path, O_PATH | constants.O_NOFOLLOW).catch(notRunning)
  const stats = await file.stat()
  if (stats.isSocket() && stats.uid === uid) return file
  await file.close()
  throw new AgentError('not-allowed', `${path} is not the agent's own socket`)
}

function notRunning(cause: unknown): never {
  throw new AgentError('failed', 'the agent is not running. Start it with `sudo systemctl start undernet`.', { cause })
}

async function bytesOf(message: IncomingMessage, bytesMax: number): Promise<Buffer> {
  const chunks: Buffer[] = []
  let bytes = 0
  for await (const chunk of message) {
    bytes += chunk.length
    if (bytes > bytesMax) throw new AgentError('limit', `a message is longer than ${bytesMax} bytes`)
    chunks.push(chunk)
  }
  return Buffer.concat(chunks)
}

async function mountIn(directory: string, claimed: unknown): Promise<string> {
  const id = basename(textOf(claimed))
  const path = join(directory, id)
  if (/^[0-9a-f]{32}$/.test(id) && claimed === path && (await isMounted(path))) return path
  throw new AgentError('not-allowed', 'the agent named a path that is not a volume mounted for this user')
}

function named(volume: unknown): { Name: string } {
  const { Name } = fieldsOf(volume)
  if (typeof Name === 'string' && /^[a-z0-9][\w.-]{0,254}$/i.test(Name)) return { Name }
  throw new AgentError('not-allowed', 'invalid name for a volume')
}

function statusOf(volume: unknown): object {
  const { attached, copies } = fieldsOf(fieldsOf(volume).Status)
  return { attached: textOf(attached), copies: textOf(copies) }
}

function fieldsOf(value: unknown): Fields {
  return typeof value === 'object' && value !== null ? (value as Fields) : {}
}

/** Podman prints it on a terminal. */
function textOf(value: unknown): string {
  return typeof value === 'string' ? value.slice(0, TEXT_CHARACTERS_MAX).replace(/\p{C}/gu, ' ') : ''
}
