/** How a service is updated: `pull_policy`, and the order in `deploy.update_config`. */
import { parseDuration } from '../../../tools/config/quantities.ts'
import type { DeployRequest } from '../schemas.ts'
import type { Draft } from './draft.ts'
import type { Field } from './field.ts'

const NAMED: Readonly<Record<string, string>> = { always: 'every_0s', daily: 'every_1d', weekly: 'every_1w' }

/** Undefined if a machine keeps the image that it has. */
export function pullOf(service: Field): DeployRequest['pull'] {
  const policy = service.get('pull_policy')
  if (policy === undefined || ['', 'missing', 'if_not_present', 'build'].includes(policy.text)) return undefined
  if (policy.text === 'never')
    return void policy.skip('a machine that lacks the image pulls it, and those of your network are always current')
  // Compose takes `refresh` without a period for `always`.
  const text =
    policy.text === 'refresh' ? NAMED.always : Object.hasOwn(NAMED, policy.text) ? NAMED[policy.text] : policy.text
  const [, period] = /^every_((?:\d{1,6}[smhdw]){1,5})$/.exec(text ?? '') ?? []
  if (period === undefined)
    return void policy.refuse('must be always, missing, never, build, daily, weekly or like every_12h')
  return { ageMs: parseDuration(period) }
}

export function translateUpdates(service: Field, draft: Draft): void {
  for (const key of ['update_config', 'rollback_config']) {
    const config = service.get('deploy')?.get(key)
    const order = config?.get('order')
    if (order?.text === 'stop-first') draft.set(order, 'stopFirst', true)
    else if (order && order.text !== 'start-first') order.refuse('must be `stop-first` or `start-first`')
    for (const other of ['parallelism', 'delay', 'failure_action', 'monitor', 'max_failure_ratio'])
      config?.get(other)?.skip('replicas are replaced one at a time, and put back if one fails')
  }
}
