/** `agent exec`: runs a command in an app's container, on any member. */
import type { Conversation } from '../../api/client.ts'
import { type CommandLine, IN_NETWORK } from '../../cli/command-line.ts'
import { AgentError } from '../../error.ts'
import type { ExecMessage, ExecReply } from '../api.ts'
import { instancePath } from './ps.ts'

type Options = { interactive?: boolean; tty?: boolean; user?: string; network?: string }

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
    .option('-t, --tty', 'give the command a terminal')
    .option('-u, --user <user>', 'user in the container')
    .option(...IN_NETWORK)
  line.asks<[string, string[]], Options>(command, async (session, options, ref, words) => {
    const { client, terminal } = session
    const { interactive = false, tty = false, user, network } = options
    const { stdin, stdout } = process
    if (tty && interactive && !stdin.isTTY)
      throw new AgentError('usage', 'standard input is not a terminal', { next: 'Leave out -t.' })
    using socket = await client.webSocket<ExecReply, ExecMessage>(
      instancePath(ref, 'exec'),
      { network },
      session.interrupted(),
    )
    using restore = new DisposableStack()
    const size = () => ({ columns: stdout.columns || 80, rows: stdout.rows || 24 })
    // If a message cannot be sent, reading tells why.
    const send = (message: ExecMessage) => socket.send(message).catch(() => undefined)
    await send({ type: 'command', command: words, ...(user && { user }), ...(tty && { terminal: size() }) })
    if (tty) {
      const resize = () => void send({ type: 'resize', ...size() })
      stdout.on('resize', resize)
      restore.defer(() => stdout.off('resize', resize))
    }
    if (interactive) {
      restore.defer(() => stdin.destroy())
      if (tty) {
        stdin.setRawMode(true)
        restore.defer(() => stdin.setRawMode(false))
      }
      sendInput(socket).catch(() => undefined)
    } else if (!tty) await send({ type: 'end' })
    for await (const message of socket) {
      if (message instanceof Uint8Array) await terminal.relay('stdout', message)
      else if (message.type === 'stderr') await terminal.relay('stderr', Buffer.from(message.data, 'base64'))
      else line.endWith(message.exitCode)
    }
  })
}

async function sendInput(socket: Conversation<ExecReply, ExecMessage>): Promise<void> {
  for await (const chunk of process.stdin as AsyncIterable<Buffer>) await socket.send(chunk)
  await socket.send({ type: 'end' })
}
