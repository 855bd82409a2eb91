/**
 * A gateway: a container that carries TCP connections between other containers and the agent, which cannot enter their network namespaces.
 *
 * It needs no image. It runs gateway/gateway-process.ts with the agent's own Node and the machine's libraries, all mounted read-only, and can
 * reach the agent only through a socket of its own. It ends with the agent, so the two are always of the same version.
 */
import { once } from 'node:events'
import { chmodSync, existsSync, mkdirSync, rmSync } from 'node:fs'
import { createServer, type Socket } from 'node:net'
import { basename, dirname, join } from 'node:path'
import { text } from 'node:stream/consumers'
import { fileURLToPath } from 'node:url'
import { untilAborted, withTimeout } from '../../abort.ts'
import { AgentError, reasonOf } from '../../error.ts'
import { resolveLinks } from '../../exact-path.ts'
import { removeContainer } from '../../podman/containers.ts'
import type { Podman } from '../../podman/podman.ts'
import { printable } from '../../printable.ts'
import { peerOf } from '../../socket-peer.ts'
import { lastOutput } from '../host/output.ts'
import { GREETING_BYTES } from './gateway/greeting.ts'
import type { SharedFiles } from './shared-files.ts'

/** Its value is the owner. Not the label of instances, whose unknown containers the host removes. */
export const GATEWAY_LABEL = 'undernet.gateway'
const CONNECTIONS_MAX = 2_048
/** For Node to start on a slow, busy machine. */
const READY_MS_MAX = 60_000
const GREETING_MS_MAX = 10_000
const PROCESS = fileURLToPath(
  new URL(import.meta.url.endsWith('.ts') ? './gateway/gateway-process.ts' : './gateway-process.js', import.meta.url),
)
/** Where Node's libraries may be. Otherwise /nix is left alone, since any user may own it. */
const LIBRARIES = [
  '/usr',
  '/lib',
  '/lib64',
  '/etc/ld.so.cache',
  ...(process.execPath.startsWith('/nix/store/') ? ['/nix/store'] : []),
]

export type GatewayDeps = { podman: Podman; owner: string; files: SharedFiles }

export type GatewayInit = {
  container: string
  /** The fields of Podman's spec that put it into a network. */
  place: object
  /** Takes the connections that containers open to a range of addresses. */
  captures?: { range: string; onConnection(socket: Socket, address: string, port: number): void }
  /** Allows `setUpLink`. */
  setsUpLinks?: boolean
}

export class Gateway implements AsyncDisposable {
  readonly #deps: GatewayDeps
  readonly #init: GatewayInit
  readonly #server = createServer({ allowHalfOpen: true }, (socket) => this.#accept(socket))
  readonly #sockets = new Set<Socket>()
  readonly #dials = new Map<string, PromiseWithResolvers<Socket>>()
  readonly #ready = Promise.withResolvers<Socket>()
  readonly #ended = new AbortController()
  #lastId = 0

  private constructor(deps: GatewayDeps, init: GatewayInit) {
    this.#deps = deps
    this.#init = init
    this.#server.maxConnections = CONNECTIONS_MAX
  }

  /** Replaces any container of that name. @throws {AgentError} `failed` */
  static async start(deps: GatewayDeps, init: GatewayInit, signal: AbortSignal): Promise<Gateway> {
    const gateway = new Gateway(deps, init)
    try {
      await gateway.#start(signal)
      return gateway
    } catch (cause) {
      await gateway[Symbol.asyncDispose]().catch(() => undefined)
      signal.throwIfAborted()
      throw new AgentError('failed', `the gateway for containers did not start: ${reasonOf(cause)}`, {
        cause,
        next: 'Podman’s user must be able to read the agent’s program, as it can after `sudo agent install --run`.',
      })
    }
  }

  /** Fires when it has stopped working. */
  get ended(): AbortSignal {
    return this.#ended.signal
  }

  get isIdle(): boolean {
    return this.#sockets.size <= 1 && this.#dials.size === 0
  }

  /** Connects to an address as seen from the gateway. @throws {AgentError} `failed`, `limit` */
  dial(address: string, port: number, signal: AbortSignal): Promise<Socket> {
    return this.#ask(`dial ${address} ${port}`, signal)
  }

  /** Gives a device in its namespace an IPv6 address, and brings it up. @throws {AgentError} `failed` */
  async setUpLink(device: string, address: string, signal: AbortSignal): Promise<void> {
    const reply = await this.#ask(`link ${device} ${address}`, signal)
    const fault = await untilAborted(text(reply), signal)
    if (fault !== '') throw new AgentError('failed', printable(fault))
  }

  /** As the agent sees it. Podman's own number may be from another PID namespace. */
  async pid(): Promise<number> {
    return (await peerOf(await this.#ready.promise)).pid
  }

  async #ask(request: string, signal: AbortSignal): Promise<Socket> {
    const control = await this.#ready.promise
    if (this.#sockets.size + this.#dials.size >= CONNECTIONS_MAX)
      throw new AgentError('limit', 'its gateway has too many connections')
    const id = String(++this.#lastId)
    const dial = Promise.withResolvers<Socket>()
    this.#dials.set(id, dial)
    try {
      control.write(`${id} ${request}\n`)
      return await untilAborted(dial.promise, AbortSignal.any([signal, this.ended]))
    } finally {
      this.#dials.delete(id)
    }
  }

  /** Closes its connections, which makes it exit. */
  close(): void {
    this.#ended.abort(new AgentError('failed', 'the gateway has stopped'))
    this.#server.close()
    for (const socket of this.#sockets) socket.destroy()
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close()
    const remove = () => removeContainer(this.#deps.podman, this.#init.container)
    // It exits once it is closed, and Podman fails if that happens during the removal.
    await remove().catch(remove)
  }

  async #start(signal: AbortSignal): Promise<void> {
    const { podman, files } = this.#deps
    const { container } = this.#init
    const socket = files.pathOf(container, 'sock')
    rmSync(socket, { force: true })
    await once(this.#server.listen(socket), 'listening')
    this.#server.on('error', () => this.close())
    // Its directory decides who can connect.
    chmodSync(socket, 0o666)
    await removeContainer(podman, container)
    signal.throwIfAborted()
    await podman.call('POST', '/containers/create', { json: gatewaySpec(this.#deps, this.#init, socket) })
    await podman.call('POST', `/containers/${container}/start`)
    const over = new AbortController()
    const limited = withTimeout(READY_MS_MAX, signal, over.signal)
    const exited = podman.call('POST', `/containers/${container}/wait`, { signal: limited }).then(() => undefined)
    const control = await Promise.race([this.#ready.promise, exited]).finally(() => over.abort())
    if (control === undefined) throw new Error(await lastOutput(podman, container))
  }

  #accept(socket: Socket): void {
    this.#sockets.add(socket)
    // Node throws when asked to reset a unix socket.
    socket.resetAndDestroy = () => socket.destroy()
    const timer = setTimeout(() => socket.destroy(), GREETING_MS_MAX)
    socket.on('error', () => undefined)
    socket.once('close', () => {
      clearTimeout(timer)
      this.#sockets.delete(socket)
    })
    const read = () => {
      const greeting = socket.read(GREETING_BYTES) as Buffer | null
      if (greeting === null) return
      clearTimeout(timer)
      socket.off('readable', read)
      this.#greeted(socket, greeting.toString('latin1').trim().split(' '))
    }
    socket.on('readable', read)
  }

  #greeted(socket: Socket, [kind, first = '', second = '']: string[]): void {
    const { captures } = this.#init
    const dial = this.#dials.get(first)
    if (kind === 'ready') {
      const close = () => this.close()
      this.#ready.resolve(socket.once('end', close).once('close', close).resume())
    } else if (kind === 'captured' && captures !== undefined) captures.onConnection(socket, first, Number(second))
    else if (kind === 'dialled' && dial !== undefined) dial.resolve(socket)
    else {
      const why = second === 'ECONNREFUSED' ? 'nothing listens on that port' : 'its container does not answer'
      if (kind === 'failed') dial?.reject(new AgentError('failed', why))
      socket.destroy()
    }
  }
}

function gatewaySpec({ owner, files }: GatewayDeps, init: GatewayInit, socket: string) {
  const { container, place, captures, setsUpLinks } = init
  const rootfs = join(files.directory, 'empty')
  mkdirSync(rootfs, { recursive: true })
  chmodSync(rootfs, 0o755)
  const koffi = resolveLinks(fileURLToPath(import.meta.resolve('koffi'))).replace(/(.*\/koffi)\/.*/, '$1')
  const mounts = [
    ...LIBRARIES.map((path) => [path, path]),
    [process.execPath, '/gateway/node'],
    [dirname(PROCESS), '/gateway/program'],
    [koffi, '/gateway/node_modules/koffi'],
    [join(dirname(koffi), '@koromix'), '/gateway/node_modules/@koromix'],
    [socket, '/gateway/agent.sock'],
  ]
  const program = `/gateway/program/${basename(PROCESS)}`
  return {
    name: container,
    labels: { [GATEWAY_LABEL]: owner },
    rootfs,
    rootfs_overlay: true,
    command: [
      '/gateway/node',
      '--max-semi-space-size=2',
      program,
      '/gateway/agent.sock',
      ...(captures ? [captures.range] : []),
    ],
    mounts: mounts
      .filter(([source = '']) => existsSync(source))
      .map(([source, destination]) => ({ type: 'bind', source, destination, options: ['rbind', 'ro'] })),
    cap_drop: ['ALL'],
    cap_add: captures || setsUpLinks ? ['NET_ADMIN'] : [],
    no_new_privileges: true,
    systemd: 'false',
    httpproxy: false,
    // As a container's first process, Node ignores SIGTERM.
    stop_timeout: 0,
    log_configuration: { driver: 'k8s-file' },
    ...place,
  }
}
