/**
 * The helper for the VPN, whose only privilege is CAP_NET_ADMIN: `agent serve-vpn STATE SCRATCH ALLOW_FILE SOCKET`. Under systemd it takes the
 * socket that is passed to it. The socket's owner is the agent's user. `agent serve-vpn STATE` removes the VPN from the machine.
 *
 * It does not trust the agent (wanted.ts, allowed.ts). Stopping it removes nothing.
 *
 * Known gap: while the helper is down, its last state stays in force, and nothing expires.
 */
import { once } from 'node:events'
import { rm, stat } from 'node:fs/promises'
import type { IncomingMessage } from 'node:http'
import { setTimeout as delay } from 'node:timers/promises'
import { ZodError } from 'zod'
import { parseAs } from '../../../../protocols/schema.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { hasMoreValues } from '../../../base/parse-json.ts'
import { Turns } from '../../../base/turns.ts'
import { Notifier } from '../../systemd/notify.ts'
import { type Caller, createHelperServer } from '../server.ts'
import { onTableDeleted } from './firewalls.ts'
import { interruptLingering } from './lingering.ts'
import { Machine } from './machine.ts'
import { withSignal } from './programs.ts'
import { attachment, endpoints, WANTED_BYTES_MAX, WANTED_VALUES_MAX, wanted } from './wanted.ts'

/** How long a deleted device or an expired peer can go unnoticed. */
const CHECK_MS = 10_000
/** The agent makes a few calls at a time. This also bounds the queue, since a call counts until its work ends. */
const CALLS_MAX = 8
/** Leaves room for calls that are still arriving. Each may hold WANTED_BYTES_MAX. */
const CONNECTIONS_MAX = 24
/** The agent makes these one after another. */
const ORDERED_CALLS = ['/want', '/endpoints', '/close', '/clear']
/** How long a boot waits for the saved state, whose rules can take longer than systemd allows for a start. */
const READY_MS_MAX = 5_000
const SYSTEMD_FIRST_FD = 3

/** Resolves with the exit status, if the helper cannot start or was only asked to clean up. */
export async function serveVpn([state, scratch, allowFile, socket]: readonly string[]): Promise<number> {
  try {
    if (state === undefined) throw new Error('name the directory for its state')
    process.umask(0o077)
    if (scratch === undefined || allowFile === undefined || socket === undefined) {
      await (await Machine.open({ state, scratch: state, allowFile: '' }, 0)).clear()
      return 0
    }
    const isPassed = process.env.LISTEN_FDS !== undefined
    const uid = await stat(socket).then(
      (found) => found.uid,
      () => 0,
    )
    const machine = await Machine.open({ state, scratch, allowFile }, uid)
    // The first check reports a failure.
    await machine.blockLeaks().catch(() => undefined)
    const changes = new Changes()
    // systemd ends only this process. An nft that stayed would hold the kernel's lock on all rules.
    process.once('SIGTERM', () => {
      changes.interrupt()
      process.kill(process.pid, 'SIGTERM')
    })
    if (!isPassed) await rm(socket, { force: true })
    const server = serverFor(machine, changes, socket)
    interruptLingering(server)
    await once(server.listen(isPassed ? { fd: SYSTEMD_FIRST_FD } : socket), 'listening')
    const notifier = Notifier.fromEnvironment()
    onTableDeleted(() => changes.take(() => machine.restoreRules()))
    const late = setTimeout(() => notifier?.ready('still setting up the VPN'), READY_MS_MAX)
    for (let told = ''; ; await delay(CHECK_MS)) {
      const fault = await changes.take(() => machine.check()).then(() => '', reasonOf)
      if (fault !== '' && fault !== told) process.stderr.write(`The VPN cannot be set up: ${fault}\n`)
      told = fault
      clearTimeout(late)
      // While the machine boots, its network waits for the first of these.
      notifier?.ready(fault)
    }
  } catch (error) {
    process.stderr.write(`The helper for the VPN cannot run: ${reasonOf(error)}\n`)
    return 1
  }
}

/** Changes to the machine, one at a time. The agent can make them slow, so they can be interrupted. */
class Changes {
  readonly #turns = new Turns()
  #current = new AbortController()

  take(change: () => Promise<void>): Promise<void> {
    const { signal } = this.#current
    return this.#turns.take(() => {
      signal.throwIfAborted()
      return withSignal(signal, change)
    })
  }

  /** Interrupts the others, and cannot be interrupted itself. */
  takeOver(change: () => Promise<void>): Promise<void> {
    this.interrupt()
    return this.#turns.take(change)
  }

  /** Fails the change that is running, and those that wait. */
  interrupt(): void {
    this.#current.abort(new AgentError('failed', 'the VPN was taken down meanwhile'))
    this.#current = new AbortController()
  }
}

function serverFor(machine: Machine, changes: Changes, path: string) {
  let newest = 0
  const perform = async (request: IncomingMessage, body: unknown, caller: Caller): Promise<void> => {
    if (ORDERED_CALLS.includes(request.url ?? '')) {
      // An intruder's call that is slow to read must not undo what an honest agent has said since.
      if (caller.number < newest) throw new AgentError('failed', 'a later call has changed the VPN meanwhile')
      newest = caller.number
    }
    if (request.url === '/want') await changes.take(() => machine.want(parseAs(wanted, body)))
    else if (request.url === '/endpoints') await changes.take(() => machine.setEndpoints(parseAs(endpoints, body)))
    else if (request.url === '/attach') await changes.take(() => machine.attach(parseAs(attachment, body)))
    else if (request.url === '/close') await changes.take(() => machine.close())
    else if (request.url === '/clear') await changes.takeOver(() => machine.clear())
    else if (request.url !== '/status') throw new AgentError('usage', 'the helper for the VPN has no such call')
  }
  let calls = 0
  return createHelperServer({ path, connectionsMax: CONNECTIONS_MAX }, async (request, response, caller) => {
    try {
      // A call that never arrives in full must not count.
      const bytes = await bytesOf(request)
      // Slow calls that an intruder has left behind must not keep out the one that ends them.
      if (calls >= CALLS_MAX + (request.url === '/clear' ? 1 : 0)) return void response.destroy()
      if (hasMoreValues(bytes, WANTED_VALUES_MAX)) throw tooLarge()
      using counted = new DisposableStack()
      calls++
      counted.defer(() => void calls--)
      caller.keep()
      await perform(request, JSON.parse(bytes.toString()), caller)
      response.end(JSON.stringify(await machine.status()))
    } catch (error) {
      response.writeHead(500).end(JSON.stringify(failureOf(error)))
    }
  })
}

async function bytesOf(request: IncomingMessage): Promise<Buffer> {
  if (!(Number(request.headers['content-length']) <= WANTED_BYTES_MAX)) throw tooLarge()
  return Buffer.concat(await request.toArray())
}

function tooLarge(): AgentError {
  return new AgentError('limit', 'the VPN has too many members and grants')
}

function failureOf(error: unknown): Pick<AgentError, 'code' | 'message' | 'next'> {
  if (error instanceof AgentError) return { code: error.code, message: error.message, next: error.next }
  const reason = error instanceof ZodError ? `invalid ${error.issues[0]?.path.join('.')}` : reasonOf(error)
  const next = '`journalctl -u undernet-net` may show more.'
  return { code: 'failed', message: `the helper for the VPN failed: ${reason}`, next }
}
