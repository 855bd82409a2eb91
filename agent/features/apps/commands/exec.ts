/** `agent exec`: runs a command in an app's container, on any member. */
import { StringDecoder } from 'node:string_decoder'
import { AgentError } from '../../../base/error.ts'
import type { Conversation } from '../../../tools/api/client.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type { ExecMessage, ExecReply } from '../schemas.ts'
import { harmless } from './logs.ts'
import { instancePath } from './ps.ts'

type Options = { interactive?: boolean; tty?: boolean; user?: string; network?: string | undefined }

export function addExec(line: CommandLine): void {
  const command = line
    .command({
      usage: 'exec <name> <command...>',
      summary: 'run a command in an app’s container',
      details:
        'Put -- before a command that has flags. `agent exec -it web sh` opens a shell. NAME.1 means one replica.',
      examples: [['exec web -- ls -l /', 'exits with the command’s status']],
      flagHints: [[/^-/, 'If it belongs to the command, put -- before that, as in `agent exec web -- ls -l`.']],
    })
    .option('-i, --interactive', 'pass on standard input')
    .option('-t, --tty', 'give the command a terminal, and so control of yours')
    .option('-u, --user <user>', 'user in the container')
    .option(...IN_NETWORK)
  line.asks<[string, string[]], Options>(command, async (session, options, ref, words) => {
    const { terminal } = session
    const { tty = false } = options
    expectTerminal(options)
    using stack = new DisposableStack()
    const socket = await enter(session, ref, words, options, stack)
    const [toStdout, toStderr] = [relayOf(terminal, 'stdout', tty), relayOf(terminal, 'stderr', tty)]
    for await (const message of socket) {
      if (message instanceof Uint8Array) await toStdout(message)
      else if (message.type === 'stderr') await toStderr(Buffer.from(message.data, 'base64'))
      else line.endWith(message.exitCode)
    }
  })
}

/** @throws {AgentError} `usage` */
export function expectTerminal({ interactive, tty }: Options): void {
  if (tty && interactive && !process.stdin.isTTY)
    throw new AgentError('usage', 'standard input is not a terminal', { next: 'Leave out -t.' })
}

/** Starts a command, or without one reaches the app's own. It has this process's input and terminal, as the options say, until `stack` is disposed. */
export async function enter(
  { client, interrupted }: Session,
  ref: string,
  command: string[],
  { interactive = false, tty = false, user, network }: Options,
  stack: DisposableStack,
): Promise<Conversation<ExecReply, ExecMessage>> {
  const { stdin, stdout } = process
  const path = instancePath(ref, 'exec')
  const socket = stack.use(await client.webSocket<ExecReply, ExecMessage>(path, { network }, interrupted()))
  const size = () => ({ columns: stdout.columns || 80, rows: stdout.rows || 24 })
  // If a message cannot be sent, reading tells why.
  const send = (message: ExecMessage) => socket.send(message).catch(() => undefined)
  await send({ type: 'command', command, ...(user && { user }), ...(tty && { terminal: size() }) })
  if (tty) {
    const resize = () => void send({ type: 'resize', ...size() })
    stdout.on('resize', resize)
    stack.defer(() => stdout.off('resize', resize))
  }
  if (interactive) {
    stack.defer(() => stdin.destroy())
    if (tty) {
      stdin.setRawMode(true)
      stack.defer(() => stdin.setRawMode(false))
    }
    sendInput(socket).catch(() => undefined)
  } else if (!tty) await send({ type: 'end' })
  return socket
}

/** Only -t hands the user's terminal to the command. Unlike a log, a prompt cannot wait for the end of its line. */
function relayOf(terminal: Terminal, stream: 'stdout' | 'stderr', tty: boolean): (bytes: Uint8Array) => Promise<void> {
  if (tty || !terminal.isShown(stream)) return (bytes) => terminal.relay(stream, bytes)
  const decoder = new StringDecoder()
  return (bytes) => terminal.relay(stream, decoder.write(bytes).split(/\r?\n/).map(harmless).join('\n'))
}

async function sendInput(socket: Conversation<ExecReply, ExecMessage>): Promise<void> {
  for await (const chunk of process.stdin as AsyncIterable<Buffer>) await socket.send(chunk)
  await socket.send({ type: 'end' })
}
