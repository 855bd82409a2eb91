/** Formats the expiry of certificates and invitations. */
import { showShortDuration } from '../../../tools/cli/measures.ts'
import type { Style } from '../../../tools/cli/terminal.ts'

/** Certificates renew halfway through their lifetime; less than this fraction left means that no issuer was reachable. */
const LOW_PART = 1 / 4
const MINUTE_SECONDS = 60
const HOUR_SECONDS = 60 * MINUTE_SECONDS
const DAY_SECONDS = 24 * HOUR_SECONDS

/** `in 80 d`, `3 h ago`; coloured if it needs attention. */
export type Ending = { text: string; isOver: boolean; style: Style | undefined }

export function endingOf({ issued, expires }: { issued: string; expires: string }, nowMs: number): Ending {
  const leftMs = Date.parse(expires) - nowMs
  if (Number.isNaN(leftMs)) return { text: '-', isOver: false, style: undefined }
  if (leftMs <= 0) return { text: `${roundText(-leftMs / 1_000)} ago`, isOver: true, style: 'red' }
  const isLow = leftMs < LOW_PART * (Date.parse(expires) - Date.parse(issued))
  return { text: `in ${roundText(leftMs / 1_000)}`, isOver: false, style: isLow ? 'yellow' : undefined }
}

/** Rounds to the nearest unit, so that a new 90-day certificate shows 90 days. */
function roundText(seconds: number): string {
  const unit = [DAY_SECONDS, HOUR_SECONDS, MINUTE_SECONDS].find((one) => seconds > one * 1.5) ?? 1
  return showShortDuration(Math.round(seconds / unit) * unit)
}

/** `expires in 80 d`, `expired 3 h ago`. */
export function endingText({ text, isOver }: Ending): string {
  return `${isOver ? 'expired' : 'expires'} ${text}`
}

/** For lists: a certificate's expiry matters only once its renewal is overdue. */
export function renewalText(ending: Ending): string {
  return ending.style === undefined ? 'valid' : endingText(ending)
}

/** `2026-01-01 00:00Z`: UTC, to match logs across machines. */
export function minuteText(time: string): string {
  return Number.isNaN(Date.parse(time)) ? '-' : `${new Date(time).toISOString().slice(0, 16).replace('T', ' ')}Z`
}
