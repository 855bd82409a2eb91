/**
 * Containers that Podman hangs on, although it answers other calls.
 *
 * Podman holds a container's lock while it reads the container's /etc/passwd for a start, a health check or a command, even for a numeric user. An app
 * that puts a FIFO there blocks every call about its container, every list that includes it, and `info`. No call can free the lock: only a restart of Podman's
 * service does. Checking the file first would not help, since the app can replace it after the check.
 */
import { withTimeout } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { RUN_USER } from '../../../linux/run-user.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import { PODMAN_SOCKET, PODMAN_UNIT } from '../install/podman-units.ts'
import { type Container, removeContainer } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'

/** Podman usually answers within milliseconds, but a start holds the lock for some seconds. */
export const LOCKED_MS = 10_000

/** `other` includes a container that is missing, and a Podman that does not answer at all. Never rejects. */
export async function probeContainer(
  podman: Pick<Podman, 'call' | 'ping'>,
  container: string,
  stopping: AbortSignal,
): Promise<'running' | 'locked' | 'other'> {
  const signal = withTimeout(LOCKED_MS, stopping)
  try {
    const { State } = await podman.call<Container>('GET', `/containers/${container}/json`, { signal })
    return State.Running ? 'running' : 'other'
  } catch {
    if (!signal.aborted || stopping.aborted) return 'other'
    return await podman.ping().then(
      () => 'locked',
      () => 'other',
    )
  }
}

/**
 * Removes the container of a failed deployment, without waiting for a Podman that hangs on it. A removal that is merely slow is waited for, since
 * the previous version may need the same ports and volumes. Resolves with whether the container is gone.
 */
export async function removeUnlessLocked(podman: Podman, container: string): Promise<boolean> {
  const signal = withTimeout(LOCKED_MS)
  const isLocked = await podman.call('GET', `/containers/${container}/json`, { signal }).then(
    () => false,
    () => signal.aborted,
  )
  const removal = removeContainer(podman, container).then(
    () => true,
    () => false,
  )
  return !isLocked && (await removal)
}

/** The removal comes first because it ends the health checks, which would lock the container again. */
export function lockedWarning(podman: Pick<Podman, 'socket'>, what: string, id: string): Required<Warning> {
  const next = `If this lasts, run \`agent rm ${id}\`. Once that has failed, ${unlockAdvice(podman)}, which leaves containers running, and run the first command again.`
  return { ...hangsOn(what), next }
}

/** For a deployment, which `agent rm` does not know. Its health checks last until it fails. `cancel` says how to end it sooner. */
export function lockedComingWarning(podman: Pick<Podman, 'socket'>, what: string, cancel: string): Required<Warning> {
  const next = `If this lasts, wait for its deployment to fail, or ${cancel}. Then ${unlockAdvice(podman)}, which leaves containers running.`
  return { ...hangsOn(what), next }
}

export function abandonedWarning(podman: Pick<Podman, 'socket'>, what: string): Required<Warning> {
  return {
    code: 'instance.abandoned',
    message: `the deployment of ${what} has failed, but Podman has not removed its container, which may still run, hold up other deployments, and keep apps with the same volumes from starting`,
    next: `If this lasts, ${unlockAdvice(podman)}, which leaves containers running. The agent then removes this one within a minute.`,
  }
}

export function stopTimedOut(podman: Pick<Podman, 'socket'>, name: string, cause: unknown): AgentError {
  return new AgentError('failed', `Podman did not stop ${name} in time, so it may still run`, {
    cause,
    next: `On that machine, ${unlockAdvice(podman)}, which leaves containers running. Then try again.`,
  })
}

export function unlockAdvice({ socket }: Pick<Podman, 'socket'>): string {
  return socket === PODMAN_SOCKET
    ? `run \`sudo systemctl --user -M ${RUN_USER}@ restart ${PODMAN_UNIT}.service\``
    : `restart the \`podman system service\` that listens on ${socket}`
}

function hangsOn(what: string): Pick<Warning, 'code' | 'message'> {
  const message = `Podman hangs on ${what}, so it cannot be stopped, and deployments here may time out`
  return { code: 'instance.locked', message }
}
