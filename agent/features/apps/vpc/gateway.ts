/**
 * A gateway: a container that acts for the agent in a network namespace, which the agent cannot enter. Above all, it carries TCP connections.
 *
 * It needs no image. It runs gateway/gateway-process.ts with the agent's own Node and the machine's libraries, all mounted read-only, and can
 * reach the agent only through a socket of its own. It ends with the agent, unless it is that of a subnet. The next agent keeps such a one only if it
 * runs the same program, so the two are always of the same version.
 */

import { hash } from 'node:crypto'
import { once } from 'node:events'
import { chmodSync, existsSync, readdirSync, readFileSync, rmSync } from 'node:fs'
import { createServer, type Socket } from 'node:net'
import { basename, dirname, join, relative } from 'node:path'
import { fileURLToPath } from 'node:url'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import { peerOf } from '../../../linux/sockets/socket-peer.ts'
import { machineContainer, readOnly } from '../host/machine-container.ts'
import { lastOutput } from '../host/output.ts'
import { removeContainer } from '../podman/containers.ts'
import type { Engine, Podman } from '../podman/podman.ts'
import { type Calls, GREETING_BYTES } from './gateway/greeting.ts'
import type { SharedFiles } from './shared-files.ts'

/** Its value is the owner. Not the label of instances, whose unknown containers the host removes. */
export const GATEWAY_LABEL = 'undernet.gateway'
const PROGRAM_LABEL = 'undernet.program'
/** The path of a socket is limited to 107 bytes. */
const SOCKET = 's'
const CONNECTIONS_MAX = 2_048
/** For Node to start on a slow, busy machine. */
const READY_MS_MAX = 60_000
const GREETING_MS_MAX = 10_000
/** Longer than the pauses of a caller that polls. */
const IDLE_MS = 2_000
const CALL_MS_MAX = 30_000
const REPLY_LENGTH_MAX = 64 * 1024
const PROCESS = fileURLToPath(
  new URL(import.meta.url.endsWith('.ts') ? './gateway/gateway-process.ts' : './gateway-process.js', import.meta.url),
)
/** The directory with the program and all that it imports. */
const PROGRAM_ROOT = PROCESS.endsWith('.ts') ? join(PROCESS, '../../../../..') : dirname(PROCESS)
/** It sends packets back out of the link that they came from, and listens on port 53. */
const ROUTER_SYSCTLS = {
  'net.ipv4.ip_forward': '1',
  'net.ipv4.conf.all.send_redirects': '0',
  'net.ipv4.conf.eth0.send_redirects': '0',
  'net.ipv4.ip_unprivileged_port_start': '0',
}

export type GatewayDeps = { podman: Podman; owner: string; files: SharedFiles }

export type GatewayInit = {
  container: string
  /** The fields of Podman's spec that put it into a network. */
  place: object
  /** Makes it the gateway of a subnet, with this range of addresses. `onConnection` takes what its plan sends to the agent. */
  captures?: { range: string; onConnection(socket: Socket, address: string, port: number): void }
  /** Its DNS servers, if not those that Podman chooses. */
  dns?: (engine: Engine) => string[]
  /** Keeps a container of that name if it runs the same program, and connects. */
  mayBeRunning?: boolean
  /** Allows `setUpLink` and `divert`. */
  setsUpLinks?: boolean
}

export class Gateway implements AsyncDisposable {
  readonly #deps: GatewayDeps
  readonly #init: GatewayInit
  readonly #server = createServer({ allowHalfOpen: true }, (socket) => this.#accept(socket))
  readonly #sockets = new Set<Socket>()
  readonly #dials = new Map<string, PromiseWithResolvers<Socket>>()
  readonly #calls = new Map<string, PromiseWithResolvers<unknown>>()
  readonly #ready = Promise.withResolvers<Socket>()
  readonly #ended = new AbortController()
  #lastId = 0
  #askedMs = 0
  /** False while the container of that name may run another version. */
  #isWelcome = false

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
    const isBusy = this.#sockets.size > 1 || this.#dials.size + this.#calls.size > 0
    return !isBusy && performance.now() - this.#askedMs > IDLE_MS
  }

  /** Connects to an address as seen from the gateway. @throws {AgentError} `failed`, `limit` */
  async dial(address: string, port: number, signal: AbortSignal): Promise<Socket> {
    if (this.#sockets.size + this.#dials.size >= CONNECTIONS_MAX)
      throw new AgentError('limit', 'its gateway has too many connections')
    return await this.#ask(this.#dials, ['dial', address, port], signal)
  }

  /** Calls are carried out in their order. @throws {AgentError} `failed` */
  async call<Verb extends keyof Calls>(
    verb: Verb,
    ...values: Parameters<Calls[Verb]>
  ): Promise<ReturnType<Calls[Verb]>> {
    const signal = withTimeout(CALL_MS_MAX)
    const result = await this.#ask(this.#calls, [verb, ...values], signal).catch((cause: unknown) => {
      throw signal.aborted ? new AgentError('failed', 'the gateway does not answer', { cause }) : cause
    })
    return result as ReturnType<Calls[Verb]>
  }

  /** As the agent sees it. Podman's own number may be from another PID namespace. */
  async pid(): Promise<number> {
    return peerOf(await this.#ready.promise).pid
  }

  async #ask<T>(waiting: Map<string, PromiseWithResolvers<T>>, request: unknown[], signal: AbortSignal): Promise<T> {
    const id = String(++this.#lastId)
    this.#askedMs = performance.now()
    const reply = Promise.withResolvers<T>()
    waiting.set(id, reply)
    try {
      ;(await this.#ready.promise).write(`${JSON.stringify([id, ...request])}\n`)
      return await untilAborted(reply.promise, AbortSignal.any([signal, this.ended]))
    } finally {
      waiting.delete(id)
    }
  }

  /** Closes its connections, which makes it exit, unless it is that of a subnet. */
  close(): void {
    this.#ended.abort(new AgentError('failed', 'the gateway has stopped'))
    this.#server.close()
    for (const socket of this.#sockets) socket.destroy()
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close()
    const remove = () => removeContainer(this.#deps.podman, this.#init.container)
    // It may exit once it is closed, and Podman fails if that happens during the removal.
    await remove().catch(remove)
  }

  async #start(signal: AbortSignal): Promise<void> {
    const { podman, files } = this.#deps
    const { container } = this.#init
    // The gateway of a subnet must find the socket of the next agent too, so it gets a directory.
    const directory = this.#init.captures && files.directoryOf(container)
    const socket = directory ? join(directory, SOCKET) : files.pathOf(container, 'sock')
    rmSync(socket, { force: true })
    await once(this.#server.listen(socket), 'listening')
    this.#server.on('error', () => this.close())
    // Its directory decides who can connect.
    chmodSync(socket, 0o666)
    if (this.#init.mayBeRunning && (await this.#isBack(signal))) return
    await removeContainer(podman, container)
    signal.throwIfAborted()
    this.#isWelcome = true
    const json = { ...gatewaySpec(this.#deps, this.#init, socket), dns_server: this.#init.dns?.(await podman.engine()) }
    await podman.call('POST', '/containers/create', { json })
    await podman.call('POST', `/containers/${container}/start`)
    const over = new AbortController()
    const limited = withTimeout(READY_MS_MAX, signal, over.signal)
    const exited = podman.call('POST', `/containers/${container}/wait`, { signal: limited }).then(() => undefined)
    const control = await Promise.race([this.#ready.promise, exited]).finally(() => over.abort())
    if (control === undefined) throw new Error(await lastOutput(podman, container))
  }

  /** Whether the container runs this program already, and has connected again. */
  async #isBack(signal: AbortSignal): Promise<boolean> {
    type Seen = { State: { Running: boolean }; Config: { Labels: Record<string, string> | null } }
    const seen = await this.#deps.podman.find<Seen>('GET', `/containers/${this.#init.container}/json`)
    if (!seen?.State.Running || seen.Config.Labels?.[PROGRAM_LABEL] !== programHash()) return false
    this.#isWelcome = true
    const control = await untilAborted(this.#ready.promise, withTimeout(GREETING_MS_MAX, signal)).catch(() => undefined)
    this.#isWelcome = control !== undefined
    return this.#isWelcome
  }

  #accept(socket: Socket): void {
    if (!this.#isWelcome) return void socket.destroy()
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
      this.#ready.resolve(socket.once('end', close).once('close', close))
      this.#readReplies(socket)
    } else if (kind === 'captured' && captures !== undefined) captures.onConnection(socket, first, Number(second))
    else if (kind === 'dialled' && dial !== undefined) dial.resolve(socket)
    else {
      const why = second === 'ECONNREFUSED' ? 'nothing listens on that port' : 'its container does not answer'
      if (kind === 'failed') dial?.reject(new AgentError('failed', why))
      socket.destroy()
    }
  }

  #readReplies(control: Socket): void {
    let rest = ''
    const onData = (chunk: Buffer) => {
      const lines = (rest + chunk.toString('latin1')).split('\n')
      rest = lines.pop() ?? ''
      try {
        for (const line of lines) {
          const [id, result, fault] = JSON.parse(line) as [string, unknown, string?]
          if (fault === undefined) this.#calls.get(id)?.resolve(result)
          else this.#calls.get(id)?.reject(new AgentError('failed', printable(fault)))
        }
        if (rest.length > REPLY_LENGTH_MAX) this.close()
      } catch {
        this.close()
      }
    }
    control.on('data', onData).resume()
  }
}

let knownHash: string | undefined

/** In a release, the program names the chunks that it imports by their hashes. */
function programHash(): string {
  const folder = dirname(PROCESS)
  const names = PROCESS.endsWith('.ts') ? readdirSync(folder) : [basename(PROCESS)]
  knownHash ??= hash('sha256', Buffer.concat(names.map((name) => readFileSync(join(folder, name)))))
  return knownHash
}

function gatewaySpec({ owner, files }: GatewayDeps, init: GatewayInit, socket: string) {
  const { container, place, captures, setsUpLinks } = init
  const koffi = resolveLinks(fileURLToPath(import.meta.resolve('koffi'))).replace(/(.*\/koffi)\/.*/, '$1')
  const mounts: [string, string][] = [
    [process.execPath, '/gateway/node'],
    [PROGRAM_ROOT, '/gateway/program'],
    [koffi, '/gateway/node_modules/koffi'],
    [join(dirname(koffi), '@koromix'), '/gateway/node_modules/@koromix'],
    captures ? [dirname(socket), '/gateway/agent'] : [socket, `/gateway/agent/${SOCKET}`],
  ]
  const program = `/gateway/program/${relative(PROGRAM_ROOT, PROCESS)}`
  const command = ['/gateway/node', '--max-semi-space-size=2', program, `/gateway/agent/${SOCKET}`]
  const present = mounts.filter(([source]) => existsSync(source)).map(([source, to]) => readOnly(source, to))
  return {
    ...machineContainer(container, [...command, ...(captures ? [captures.range] : [])], present, files.directory),
    labels: { [GATEWAY_LABEL]: owner, [PROGRAM_LABEL]: programHash() },
    cap_add: captures || setsUpLinks ? ['NET_ADMIN'] : [],
    ...(captures && { sysctl: ROUTER_SYSCTLS }),
    netns: undefined,
    ...place,
  }
}
