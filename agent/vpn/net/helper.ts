/**
 * The helper for the VPN, whose only privilege is CAP_NET_ADMIN: `agent serve-vpn STATE SCRATCH ALLOW_FILE SOCKET`. Under systemd it takes the
 * socket that is passed to it. The socket's owner is the agent's user. `agent serve-vpn STATE` removes the VPN from the machine.
 *
 * It does not trust the agent (wanted.ts, allowed.ts). Stopping it removes nothing.
 */
import { once } from 'node:events'
import { rm, stat } from 'node:fs/promises'
import type { IncomingMessage } from 'node:http'
import { setTimeout as delay } from 'node:timers/promises'
import { ZodError } from 'zod'
import { parseAs } from '../../../protocols/schema.ts'
import { AgentError, reasonOf } from '../../error.ts'
import { Notifier } from '../../systemd/notify.ts'
import { Turns } from '../../turns.ts'
import { onTableDeleted } from './firewalls.ts'
import { Machine } from './machine.ts'
import { attachment, endpoints, WANTED_BYTES_MAX, wanted } from './wanted.ts'

const { createServer } = process.getBuiltinModule('node:http')

/** How long a deleted device or an expired peer can go unnoticed. */
const CHECK_MS = 10_000
/** The agent makes a few calls at a time. This also bounds the queue, since a call keeps its connection's place. */
const CALLS_MAX = 8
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
    const turns = new Turns()
    if (!isPassed) await rm(socket, { force: true })
    await once(serverFor(machine, turns).listen(isPassed ? { fd: SYSTEMD_FIRST_FD } : socket), 'listening')
    const notifier = await Notifier.fromEnvironment()
    onTableDeleted(() => turns.take(() => machine.restoreRules()))
    for (let told = ''; ; await delay(CHECK_MS)) {
      const fault = await turns.take(() => machine.check()).then(() => '', reasonOf)
      if (fault !== '' && fault !== told) process.stderr.write(`The VPN cannot be set up: ${fault}\n`)
      told = fault
      // While the machine boots, its network waits for the first of these.
      notifier?.ready(fault)
    }
  } catch (error) {
    process.stderr.write(`The helper for the VPN cannot run: ${reasonOf(error)}\n`)
    return 1
  }
}

function serverFor(machine: Machine, turns: Turns) {
  const perform = async (request: IncomingMessage): Promise<void> => {
    const body = await bodyOf(request)
    if (request.url === '/want') await turns.take(() => machine.want(parseAs(wanted, body)))
    else if (request.url === '/endpoints') await turns.take(() => machine.setEndpoints(parseAs(endpoints, body)))
    else if (request.url === '/attach') await turns.take(() => machine.attach(parseAs(attachment, body)))
    else if (request.url === '/close') await turns.take(() => machine.close())
    else if (request.url === '/clear') await turns.take(() => machine.clear())
    else if (request.url !== '/status') throw new AgentError('usage', 'the helper for the VPN has no such call')
  }
  let calls = 0
  const server = createServer((request, response) => {
    if (calls >= CALLS_MAX) return void response.destroy()
    calls++
    void perform(request)
      .then(() => machine.status())
      .then(
        (status) => response.end(JSON.stringify(status)),
        (error: unknown) => response.writeHead(500).end(JSON.stringify(failureOf(error))),
      )
      .finally(() => calls--)
  })
  server.maxConnections = CALLS_MAX
  return server
}

async function bodyOf(request: IncomingMessage): Promise<unknown> {
  if (!(Number(request.headers['content-length']) <= WANTED_BYTES_MAX))
    throw new AgentError('limit', 'the VPN has too many members and grants')
  return JSON.parse(Buffer.concat(await request.toArray()).toString())
}

function failureOf(error: unknown): Pick<AgentError, 'code' | 'message' | 'next'> {
  if (error instanceof AgentError) return { code: error.code, message: error.message, next: error.next }
  const reason = error instanceof ZodError ? `invalid ${error.issues[0]?.path.join('.')}` : reasonOf(error)
  const next = '`journalctl -u undernet-net` may show more.'
  return { code: 'failed', message: `the helper for the VPN failed: ${reason}`, next }
}
