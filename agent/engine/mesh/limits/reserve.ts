/**
 * The tier between members and strangers. Peers that were of use (catalog/used-publishers.ts) have first call on a part of the strangers' slots, and
 * no stranger evicts them there. Beyond it they count as strangers. The reserve adds no slots and keeps none empty.
 */
import { siteOf } from '../addresses.ts'
import { inTurns } from './yielding.ts'

/** The rest stays open to newcomers. */
export const RESERVED_SHARE = 1 / 4
/** For one address range (/24, /48), also of all slots: 8 streams for content and 4 bulk connections, which is enough for a download. */
const SITE_SHARE = 1 / 16

export type Claimant = { readonly group: string; readonly wasOfUse?: boolean }

/** Those that have a reserved slot. Address ranges take turns, and among equals the earlier in the list wins. */
export function reservedAmong<One extends Claimant>(all: readonly One[], slotsMax: number): Set<One> {
  const useful = all.filter(({ wasOfUse }) => wasOfUse)
  return new Set(
    inTurns(useful, ({ group }) => siteOf(group))
      .filter(({ held }) => held <= Math.ceil(slotsMax * SITE_SHARE))
      .slice(0, Math.floor(slotsMax * RESERVED_SHARE))
      .map(({ one }) => one),
  )
}
