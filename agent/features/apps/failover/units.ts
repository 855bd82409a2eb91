/** Instances that fail over together, such as the services of a compose project. All have the same standbys, in the same order. */
import { randomBytes } from 'node:crypto'
import { STANDBYS_MAX } from '../../../../protocols/run/instance.ts'
import { AgentError } from '../../../base/error.ts'

export type Unit = { id: string; standbys: string[] }

/**
 * A new unit for the steps of dry runs; undefined if none has failover. The first step's order of standbys counts.
 *
 * @throws {AgentError} `failed` if no machine could take over all of them
 */
export function unitOf(project: string, steps: readonly { standbys?: string[] | undefined }[]): Unit | undefined {
  const [first, ...others] = steps.flatMap(({ standbys }) => (standbys ? [standbys] : []))
  if (first === undefined) return undefined
  const standbys = first.filter((peerId) => others.every((one) => one.includes(peerId))).slice(0, STANDBYS_MAX)
  if (standbys.length > 0) return { id: randomBytes(16).toString('hex'), standbys }
  throw new AgentError('failed', `${project} cannot fail over: no other machine could run all of its services`, {
    next: '`agent up --dry-run --node NAME` shows what a machine lacks.',
  })
}
