/**
 * Keeps the service off while root restores its state. An intruder can delete the lock in that state, and then use links to make the restore read and
 * write outside the sandbox. The hold is a listening socket where only root can make one, so it ends with its process, even after kill -9.
 */
import { spawnSync } from 'node:child_process'
import { once } from 'node:events'
import { chmodSync, rmSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { connect, createServer } from 'node:net'
import { AgentError } from '../../base/error.ts'
import { refuseDescriptors } from '../../linux/sockets/socket-peer.ts'
import { SERVICE_STATE, STOP_SERVICE } from '../../tools/config/paths.ts'
import { SERVICE_NAME } from './unit.ts'

const HOLD_SOCKET = '/run/undernet-restore.sock'
const CGROUP = `/sys/fs/cgroup/system.slice/${SERVICE_NAME}.service`
/** An intruder can make systemd hang. */
const ANSWER_MS_MAX = 30_000

/** The hold comes before the check, since any client can start the service. @throws {AgentError} `taken`, `failed` */
export async function holdService(path = HOLD_SOCKET, cgroup = CGROUP): Promise<Disposable> {
  await refuseIfHeld(path)
  rmSync(path, { force: true })
  using stack = new DisposableStack()
  const server = stack.adopt(
    createServer((socket) => socket.destroy()),
    (one) => one.close(),
  )
  refuseDescriptors(server)
  await once(server.listen(path).unref(), 'listening')
  // Only now, since a descriptor could arrive at once.
  chmodSync(path, 0o777)
  refuseIfRunning()
  if ((await readFile(`${cgroup}/cgroup.events`, 'utf8').catch(() => '')).includes('populated 1'))
    throw new AgentError(
      'taken',
      'the service has stopped, but one of its processes still runs, which suggests a break-in',
      {
        next: `End it with \`echo 1 | sudo tee ${cgroup}/cgroup.kill\`, and see "After a break-in" in the manual (docs/operate/break-in.md).`,
      },
    )
  return stack.move()
}

/** The service calls this before it reads any state, so no intruder has it yet. @throws {AgentError} `taken` */
export async function refuseIfHeld(path = HOLD_SOCKET): Promise<void> {
  const socket = connect(path)
  // Any user can fill its queue.
  const isHeld = await once(socket, 'connect').then(
    () => true,
    ({ code }: NodeJS.ErrnoException) => code === 'EAGAIN',
  )
  socket.destroy()
  if (isHeld)
    throw new AgentError('taken', `\`agent restore\` is working on ${SERVICE_STATE}`, {
      next: 'Wait for it to finish.',
    })
}

function refuseIfRunning(): void {
  const words = ['show', '--property=ActiveState', `${SERVICE_NAME}.service`]
  const { status, stdout } = spawnSync('systemctl', words, { encoding: 'utf8', timeout: ANSWER_MS_MAX })
  if (status !== 0)
    throw new AgentError('failed', 'systemd does not say whether the service is running, so nothing was restored', {
      next: 'Check with `systemctl status undernet`. If that hangs, see "After a break-in" in the manual (docs/operate/break-in.md).',
    })
  if (/^ActiveState=(?!inactive$|failed$)/m.test(stdout))
    throw new AgentError('taken', `the service is running, and uses the state in ${SERVICE_STATE}`, {
      next: `Stop it first: ${STOP_SERVICE}`,
    })
}
