/** Numbers of which the highest wins, and which others build on: epochs, revisions, the time of a definition. */
import { z } from 'zod'

/** No member's clock is this far ahead, since its certificate would have expired. */
const AHEAD_MS_MAX = 366 * 24 * 3_600_000
/**
 * A reader whose clock is over ten minutes behind a record refuses it anyway, so a day is ample. A larger margin would lengthen the time for
 * which a number within it cannot be outbid.
 */
const MARGIN_MS = 24 * 3_600_000

/** With a fixed limit, whoever chose the limit could never be outbid, even after its revocation. This one grows with the clock. */
export const ordinal = z
  .int()
  .min(0)
  .refine((value) => value <= Date.now() + AHEAD_MS_MAX, 'too far ahead of the clock')

/** Whether a node may put a number that another has chosen into its own record. Readers with slower clocks accept it then, and its successors too. */
export function isRepeatable(value: number): boolean {
  return value <= Date.now() + AHEAD_MS_MAX - MARGIN_MS
}
