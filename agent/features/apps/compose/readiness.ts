/** Waits for a project's services to come up, and explains a failure with the service's last output. */
import { setTimeout as delay } from 'node:timers/promises'
import { AgentError } from '../../../base/error.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { count } from '../../../tools/cli/measures.ts'
import { instancePath } from '../commands/ps.ts'
import type { InstanceView, LogLine } from '../schemas.ts'
import type { Condition, PlannedService } from './plan.ts'
import { instancesOf, type Scope } from './removal.ts'

export const SERVING = ['running', 'healthy']
const POLL_MS = 100
/** A new service may crash until its database is ready. With the node's backoff, this many restarts take a minute. */
const RESTARTS_MAX = 8
/** Of a failed service's output. */
const LINES_SHOWN = 10
const SHOWN_BYTES_MAX = 64 * 1024
const LOGS_MS_MAX = 10_000

export class Readiness {
  readonly #session: Session
  readonly #scope: Scope
  readonly #before: readonly InstanceView[]
  /** Shared by all who wait. */
  #polled: Promise<InstanceView[]> | undefined

  /** `before` has the project's instances before any change, whose restarts so far do not count. */
  constructor(session: Session, scope: Scope, before: readonly InstanceView[]) {
    this.#session = session
    this.#scope = scope
    this.#before = before
  }

  /** As in Docker, a service that has ended is not healthy, even with status 0. */
  async met(needed: PlannedService, condition: Condition, signal: AbortSignal): Promise<void> {
    await this.reached(needed, condition, signal)
    if (
      condition === 'healthy' &&
      (await this.#poll()).some(({ name, state, replaced }) => name === needed.name && !replaced && state === 'exited')
    )
      throw new AgentError('failed', `${needed.name} has ended, but another service waits for it to be healthy`, {
        next: 'To wait for its end, write `condition: service_completed_successfully`.',
      })
  }

  /** Resolves once all of the service's instances meet the condition, or have ended well. */
  async reached({ name, replicas }: PlannedService, condition: Condition, signal: AbortSignal): Promise<void> {
    while (replicas !== 0) {
      const instances = (await this.#poll()).filter((one) => one.name === name && !one.replaced)
      signal.throwIfAborted()
      if (instances.length === 0) throw new AgentError('failed', `${name} was removed while it was starting`)
      for (const one of instances) await this.expectWell(one)
      if (instances.every(({ state }) => state === 'exited' || (condition === 'healthy' && SERVING.includes(state))))
        return
    }
  }

  #poll(): Promise<InstanceView[]> {
    this.#polled ??= delay(POLL_MS).then(() => {
      this.#polled = undefined
      return instancesOf(this.#session, this.#scope)
    })
    return this.#polled
  }

  /** @throws {AgentError} if waiting for the instance is pointless */
  async expectWell(instance: InstanceView): Promise<void> {
    const { name, slot, node, online, state, exitCode, why } = instance
    if (!online) throw new AgentError('failed', `${name} is on ${node}, which went offline`)
    const before = this.#before.find((one) => one.id === instance.id)
    const restarts = instance.restarts - (before?.restarts ?? 0)
    let what: string
    if (state === 'exited' && exitCode !== 0) what = exitCode === null ? 'exited' : `exited with status ${exitCode}`
    else if (state === 'restarting' && restarts >= RESTARTS_MAX) what = `crashed ${count(restarts, 'time')}`
    else if (state === 'unhealthy') what = 'did not become healthy'
    else if (state === 'failed' || state === 'stopped') what = state === 'failed' ? 'failed' : 'was stopped'
    else return
    const output = await this.#lastOutput(`${name}.${slot}`).catch(() => '')
    const said = output === '' ? '' : `. Its last output:\n${output}`
    throw new AgentError('failed', `${node}: ${name} ${what}${why ? `: ${why}` : ''}${said}`)
  }

  async #lastOutput(ref: string): Promise<string> {
    const query = { network: this.#scope.network, tail: LINES_SHOWN, latest: 'true' }
    const lines = this.#session.client.lines<LogLine>(
      instancePath(ref, 'logs'),
      query,
      AbortSignal.timeout(LOGS_MS_MAX),
    )
    let last = Buffer.alloc(0)
    for await (const line of lines)
      if ('data' in line) last = Buffer.concat([last, Buffer.from(line.data, 'base64')]).subarray(-SHOWN_BYTES_MAX)
    return last
      .toString()
      .trimEnd()
      .replace(/^(?=.)/gm, '  ')
  }
}
