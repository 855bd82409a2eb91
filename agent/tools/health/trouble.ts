/**
 * The one model of what is wrong. Parts report what they know through `Part.warnings`, and this file merges, ranks and bounds it. `agent status`,
 * `agent top`, the dashboard and the metrics show the result, and decide nothing themselves.
 */

import type { Warning } from '../api/schemas.ts'
import type { Health, Trouble } from './schemas.ts'

/** Shown of one code in one network, since members decide how many there are. */
const ALIKE_MAX = 10
const WORST_FIRST: readonly Trouble['severity'][] = ['down', 'warning', 'notice']
/** The notice that this node cannot vouch for a network yet. */
export const CHECKING = 'network.checking'
/** The notice that says what a new user should do next. */
export const FIRST_STEP = 'network.first-step'

/** Without `network`, it is about this machine as a whole. `severity` defaults to `down` for the codes in FAILURES, and to `warning` otherwise. */
export type Reported = Warning & Partial<Trouble>

/** Worst first. Among equals this machine's own come first, so that no member can bury them. */
export function ranked(reported: readonly Reported[]): Trouble[] {
  const all = withFirstStep(reported).map(
    (one): Trouble => ({
      ...one,
      severity: one.severity ?? (FAILURES.has(one.code) ? 'down' : 'warning'),
      own: one.own ?? true,
    }),
  )
  const nameOf = ({ network, about }: Trouble) => `${network} ${about?.name}`
  const apps = new Set(all.filter(({ about, severity }) => about?.kind === 'app' && severity === 'down').map(nameOf))
  // An app's service is down because the app is.
  const isExplained = (one: Trouble) => one.about?.kind === 'service' && apps.has(nameOf(one))
  const rankOf = ({ severity, own }: Trouble) => 2 * WORST_FIRST.indexOf(severity) + Number(!own)
  return all.filter((one) => !isExplained(one)).sort((a, b) => rankOf(a) - rankOf(b))
}

/** What a status says of these ranked troubles. With `namesNetworks`, each message says which network it is about. */
export function healthOf(troubles: readonly Trouble[], { namesNetworks = false } = {}): Health {
  const shown = bounded(troubles).map((one) =>
    namesNetworks && one.about !== undefined ? { ...one, message: `${one.message} (in ${one.network})` } : one,
  )
  const warnings = shown.filter(({ severity }) => severity !== 'notice')
  const notices = shown.filter(({ severity }) => severity === 'notice')
  const worst = warnings[0] && (warnings[0].severity === 'down' ? 'down' : 'warning')
  return {
    health: worst ?? (notices.some(({ code }) => code === CHECKING) ? 'checking' : 'healthy'),
    warnings,
    notices,
  }
}

/** A new user has no peers because there is a step left to take, and needs that, not advice about firewalls. */
function withFirstStep(reported: readonly Reported[]): readonly Reported[] {
  const step = reported.find(({ code }) => code === FIRST_STEP)
  const alone = reported.find(({ code }) => code === 'peers.none')
  if (step === undefined || alone === undefined) return reported
  return reported.flatMap((one) =>
    one === step ? [] : one === alone ? { ...step, code: one.code, severity: 'warning' } : one,
  )
}

/** The last one that is kept of a kind counts those that are left out. */
function bounded(troubles: readonly Trouble[]): Trouble[] {
  const kinds = Map.groupBy(troubles, (one) => (one.about ? `${one.network} ${one.code} ${one.severity}` : one))
  return [...kinds.values()].flatMap((alike) =>
    alike.slice(0, ALIKE_MAX).map((one, nth) => {
      const more = nth === ALIKE_MAX - 1 ? alike.length - ALIKE_MAX : 0
      return more > 0 ? { ...one, message: `${one.message}, and ${more} more like it` } : one
    }),
  )
}
export const FAILURES: ReadonlySet<string> = new Set([
  'disk.full',
  'network.failed',
  'network.lost',
  'membership.ended',
  'membership.revoked',
  'membership.fault',
])
