/** What an instance's state means. No imports but types, since the agent, the command line and the dashboard all use it. */
import type { InstanceBody } from '../../../protocols/run/instance.ts'

type Stated = Pick<InstanceBody, 'state'> & { exitCode?: number | null }

/** Whether it stays down until somebody starts it. */
export function isOver({ state }: Stated): boolean {
  return ['stopped', 'exited', 'failed'].includes(state)
}

/** Whether it should run and does not, or has ended badly. An app that ended with its machine has no exit status. */
export function isAiling({ state, exitCode }: Stated): boolean {
  return ['failed', 'unhealthy', 'restarting', 'waiting'].includes(state) || (state === 'exited' && exitCode !== 0)
}

/** `exited with status 3`, or just the state. */
export function endingOf({ state, exitCode = null }: Stated): string {
  return state === 'exited' && exitCode !== null ? `exited with status ${exitCode}` : state
}
