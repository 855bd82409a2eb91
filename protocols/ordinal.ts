/** Numbers of which the highest wins, and which others build on: epochs, revisions, the time of a definition. */
import { z } from 'zod'

/** No member's clock is this far ahead, since its certificate would have expired. */
const AHEAD_MS_MAX = 366 * 24 * 3_600_000

/** With a fixed limit, whoever chose the limit could never be outbid, even after its revocation. This one grows with the clock. */
export const ordinal = z
  .int()
  .min(0)
  .refine((value) => value <= Date.now() + AHEAD_MS_MAX, 'too far ahead of the clock')
