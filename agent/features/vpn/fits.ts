/** Whether the helper would take a state. A refusal closes the VPN in every network, so the agent checks first. */
import { safeParseAs } from '../../../protocols/schema.ts'
import { RULESET_BYTES_MAX, rulesetOf } from '../../system/helpers/vpn/ruleset.ts'
import { ITEMS_MAX, WANTED_BYTES_MAX, WANTED_VALUES_MAX, type Wanted, wanted } from '../../system/helpers/vpn/wanted.ts'
import type { Plan } from './plan.ts'

/** For the rules that the helper adds from what it finds on the machine. */
const MARGIN_BYTES = 1024 * 1024
/** A smaller state cannot exceed any limit. */
const SMALL_BYTES = 32 * 1024
/** The rules repeat each address and port about this often. */
const REPEATS = 6
/** With several networks. Thousands take so long to load that the helper gives up. */
const PORT_SETS_MAX = 1_024

export function fitsHelper(state: Wanted, { isShared }: { isShared: boolean }): boolean {
  const text = JSON.stringify(state)
  if (text.length <= SMALL_BYTES) return true
  // A value follows a comma or an opening bracket, and so does a key.
  if (text.length > WANTED_BYTES_MAX || text.split(/[,:[{]/).length > WANTED_VALUES_MAX) return false
  if ((isShared && portSetsIn(state) > PORT_SETS_MAX) || !safeParseAs(wanted, state).success) return false
  const ruleset = rulesetOf(state, { ways: new Map(), forwarding: [], containerUids: [] })
  return ruleset.length <= RULESET_BYTES_MAX - MARGIN_BYTES
}

/** How much one network's plan takes of the limit that it is closest to. */
export function loadOf(plan: Plan): number {
  const { reached, forward, denied, guests } = plan
  return Math.max(
    portSetsIn(plan) / PORT_SETS_MAX,
    (REPEATS * JSON.stringify(plan).length) / RULESET_BYTES_MAX,
    ...[reached, forward, denied, guests].map(({ length }) => length / ITEMS_MAX),
  )
}

function portSetsIn({ input, output, reached, forward, denied, guests }: Plan): number {
  return [input, output, reached, forward, denied, guests].flat().filter(({ ports }) => ports !== undefined).length
}
