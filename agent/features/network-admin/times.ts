/** Formats the times in signed statements, which may lie beyond the range of Date. */
const DATE_MS_MAX = 8.64e15

export function iso(ms: number): string {
  return new Date(Math.min(ms, DATE_MS_MAX)).toISOString()
}
