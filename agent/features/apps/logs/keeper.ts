/**
 * The keeper: a container that looks after Podman's log files, which the agent's user cannot read. Podman's API is no substitute: it gives times only
 * to the second, loses lines whenever a file is full, and forgets a log with its container.
 *
 * It runs keeper/keeper-process.ts with the agent's own Node, and ends with the agent, so the two are always of the same version.
 */
import { once } from 'node:events'
import { chmodSync, rmSync } from 'node:fs'
import { createServer, type Socket } from 'node:net'
import { basename, dirname, join } from 'node:path'
import { createInterface } from 'node:readline'
import { fileURLToPath } from 'node:url'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { machineContainer, readOnly } from '../host/machine-container.ts'
import { lastOutput } from '../host/output.ts'
import { removeContainer } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import type { Answer } from './keeper/keeper-process.ts'
import type { Store } from './keeper/store.ts'

/** For Node to start on a slow, busy machine. */
const READY_MS_MAX = 60_000
const PROCESS = fileURLToPath(
  new URL(import.meta.url.endsWith('.ts') ? './keeper/keeper-process.ts' : './keeper-process.js', import.meta.url),
)

/** `sharedDirectory` is `run_sockets`. */
export type KeeperDeps = { podman: Podman; owner: string; sharedDirectory: string }
export type Calls = Pick<Keeper, 'call'>

export class Keeper implements AsyncDisposable {
  readonly #deps: KeeperDeps
  readonly #socket: Socket
  readonly #calls = new Map<number, PromiseWithResolvers<unknown>>()
  #lastId = 0

  private constructor(deps: KeeperDeps, socket: Socket) {
    this.#deps = deps
    this.#socket = socket.once('close', () => {
      for (const { reject } of this.#calls.values()) reject(stopped())
    })
    createInterface({ input: socket })
      .on('error', () => undefined)
      .on('line', (line) => this.#hear(line))
  }

  /** `storage` is Podman's directory for containers and images. Replaces an earlier keeper. @throws {AgentError} `failed` */
  static async start(deps: KeeperDeps, storage: string, signal: AbortSignal): Promise<Keeper> {
    const { podman, owner, sharedDirectory } = deps
    const [name, path] = [keeperOf(owner), join(sharedDirectory, `logs-${owner}.sock`)]
    const server = createServer()
    const over = new AbortController()
    try {
      const mounts = [
        readOnly(process.execPath, '/keeper/node'),
        readOnly(dirname(PROCESS), '/keeper/program'),
        readOnly(path, '/keeper/agent.sock'),
        // A hard link needs both names in one mount. The mounts of other containers stay out of it.
        { source: storage, destination: '/storage', options: ['bind'] },
      ]
      const program = ['/keeper/node', '--max-semi-space-size=2', `/keeper/program/${basename(PROCESS)}`]
      const command = [...program, '/keeper/agent.sock', '/storage', `undernet-logs/${owner}`]
      const json = machineContainer(name, command, mounts, sharedDirectory)
      rmSync(path, { force: true })
      await once(server.listen(path), 'listening')
      // Its directory decides who can connect.
      chmodSync(path, 0o666)
      await removeKeeper(deps)
      signal.throwIfAborted()
      await podman.call('POST', '/containers/create', { json })
      const limited = withTimeout(READY_MS_MAX, signal, over.signal)
      const exited = async () => {
        await podman.call('POST', `/containers/${name}/start`)
        await podman.call('POST', `/containers/${name}/wait`, { signal: limited })
        throw new Error(await lastOutput(podman, name))
      }
      const [socket] = await Promise.race([once(server, 'connection', { signal: limited }), exited()])
      return new Keeper(deps, socket as Socket)
    } catch (cause) {
      throw new AgentError('failed', `the container that keeps the logs did not start: ${reasonOf(cause)}`, {
        cause,
        next: 'Podman’s user must be able to read the agent’s program, as it can after `sudo agent install --run`.',
      })
    } finally {
      over.abort()
      server.close()
    }
  }

  get hasEnded(): boolean {
    return this.#socket.destroyed
  }

  /** Calls are carried out in the order in which they are made. @throws {AgentError} `failed` */
  async call<Method extends keyof Store>(
    method: Method,
    input: Parameters<Store[Method]>[0],
  ): Promise<Awaited<ReturnType<Store[Method]>>> {
    if (this.hasEnded) throw stopped()
    const [id, call] = [++this.#lastId, Promise.withResolvers<unknown>()]
    this.#calls.set(id, call)
    this.#socket.write(`${JSON.stringify({ id, method, input })}\n`)
    return (await call.promise.finally(() => this.#calls.delete(id))) as Awaited<ReturnType<Store[Method]>>
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#socket.destroy()
    await removeKeeper(this.#deps)
  }

  #hear(line: string): void {
    try {
      const { id, result, failure } = JSON.parse(line) as Answer
      if (failure === undefined) this.#calls.get(id)?.resolve(result)
      else this.#calls.get(id)?.reject(new AgentError('failed', `cannot use the log: ${failure}`))
    } catch {
      // It was killed in the middle of a line.
      this.#socket.destroy()
    }
  }
}

function keeperOf(owner: string): string {
  return `${owner}_logs`
}

async function removeKeeper({ podman, owner }: KeeperDeps): Promise<void> {
  const remove = () => removeContainer(podman, keeperOf(owner))
  // It exits once the agent has hung up, and Podman fails if that happens during the removal.
  await remove().catch(remove)
}

function stopped(): AgentError {
  return new AgentError('failed', 'the container that keeps the logs has stopped', { next: 'Run the command again.' })
}
