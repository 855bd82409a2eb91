/**
 * The socket that Podman knows as the volume driver `undernet`. Podman mounts whatever path a driver names, as root if root runs it, so it must
 * not hear from the agent directly. This passes each request on to ../driver.ts, and builds a new reply from the few fields that it has checked.
 */
import { once } from 'node:events'
import { constants } from 'node:fs'
import { type FileHandle, open, stat } from 'node:fs/promises'
import type { IncomingMessage, Server } from 'node:http'
import { basename, dirname, join } from 'node:path'
import { AgentError, reasonOf } from '../../error.ts'
import { isMounted } from './image.ts'
import { USER_HEADER, userOf } from './peer-user.ts'

const { createServer, request } = process.getBuiltinModule('node:http')

/** A request holds a name and a few options. */
const REQUEST_BYTES_MAX = 16 * 1024
/** Fits the names of all volumes. */
const REPLY_BYTES_MAX = 256 * 1024
const TEXT_CHARACTERS_MAX = 1_000
/** Each Podman command opens one. */
const CONNECTIONS_MAX = 64
const REQUEST_MS_MAX = 10_000
const ANSWER_MS_MAX = 300_000
const CONTENT_TYPE = 'application/vnd.docker.plugins.v1.2+json'
const O_PATH = 0o10000000

type Fields = Record<string, unknown>
type Rebuild = (reply: Fields, ownMounts: string) => object | Promise<object>

const REPLIES = new Map<string | undefined, Rebuild>([
  ['/Plugin.Activate', () => ({ Implements: ['VolumeDriver'] })],
  ['/VolumeDriver.Capabilities', () => ({ Capabilities: { Scope: 'global' } })],
  ['/VolumeDriver.List', ({ Volumes }) => ({ Volumes: Array.isArray(Volumes) ? Volumes.map(named) : [] })],
  ['/VolumeDriver.Get', ({ Volume }) => ({ Volume: { ...named(Volume), Status: statusOf(Volume) } })],
  ['/VolumeDriver.Mount', async ({ Mountpoint }, ownMounts) => ({ Mountpoint: await mountIn(ownMounts, Mountpoint) })],
  ...['Create', 'Unmount', 'Remove', 'Path'].map((verb): [string, Rebuild] => [`/VolumeDriver.${verb}`, () => ({})]),
])

/** `agentSocket` is in a directory that belongs to the agent's user, and that only root can replace. */
export function createDriverRelay(agentSocket: string, mounts: string): Server {
  const relay = async (incoming: IncomingMessage, signal: AbortSignal): Promise<object> => {
    const rebuild = REPLIES.get(incoming.url)
    if (rebuild === undefined) throw new Error('the volume driver has no such call')
    const uid = String(await userOf(incoming.socket))
    const body = await bytesOf(incoming, REQUEST_BYTES_MAX)
    await using socket = await openSocket(agentSocket)
    const [socketPath, headers] = [`/proc/self/fd/${socket.fd}`, { [USER_HEADER]: uid }]
    const outgoing = request({ socketPath, method: 'POST', path: incoming.url, agent: false, headers, signal })
    // An error after the reply has begun also ends the reply.
    outgoing.on('error', () => {}).end(body)
    const [reply] = (await once(outgoing, 'response', { signal })) as [IncomingMessage]
    const fields = fieldsOf(JSON.parse((await bytesOf(reply, REPLY_BYTES_MAX)).toString()))
    if (reply.statusCode !== 200) throw new Error(textOf(fields.Err))
    return await rebuild(fields, join(mounts, uid))
  }
  const server = createServer({ requestTimeout: REQUEST_MS_MAX }, (incoming, response) => {
    const over = new AbortController()
    response.once('close', () => over.abort())
    void relay(incoming, over.signal)
      .catch((error) => {
        response.statusCode = 500
        return { Err: textOf(reasonOf(error)) || 'the agent gave no reason' }
      })
      .then((reply) => response.setHeader('content-type', CONTENT_TYPE).end(JSON.stringify(reply)))
  })
  server.maxConnections = CONNECTIONS_MAX
  server.timeout = ANSWER_MS_MAX
  return server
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
  throw new AgentError('not-allowed', 'the agent gave an invalid name for a volume')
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
