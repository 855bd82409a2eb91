/** Whether the helper would take a state. A refusal closes the VPN in every network, so the agent checks first. */
import { safeParseAs } from '../../protocols/schema.ts'
import { RULESET_BYTES_MAX, rulesetOf } from './net/ruleset.ts'
import { WANTED_BYTES_MAX, WANTED_VALUES_MAX, type Wanted, wanted } from './net/wanted.ts'

/** For the rules that the helper adds from what it finds on the machine. */
const MARGIN_BYTES = 1024 * 1024
/** A smaller state cannot exceed any limit. */
const SMALL_BYTES = 32 * 1024
/** With several networks. Thousands take so long to load that the helper gives up. */
const PORT_SETS_MAX = 1_024

export function fitsHelper(state: Wanted, { isShared }: { isShared: boolean }): boolean {
  const text = JSON.stringify(state)
  if (text.length <= SMALL_BYTES) return true
  // A value follows a comma or an opening bracket, and so does a key.
  if (text.length > WANTED_BYTES_MAX || text.split(/[,:[{]/).length > WANTED_VALUES_MAX) return false
  const { input, output = [], reached = [], forward, denied = [], guests } = state
  const portSets = [input, output, reached, forward, denied, guests].flat().filter(({ ports }) => ports !== undefined)
  if ((isShared && portSets.length > PORT_SETS_MAX) || !safeParseAs(wanted, state).success) return false
  const ruleset = rulesetOf(state, { ways: new Map(), forwarding: [], containerUids: [] })
  return ruleset.length <= RULESET_BYTES_MAX - MARGIN_BYTES
}
