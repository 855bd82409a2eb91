/** What to do when this node runs out of room for its records. */
import type { Shelf } from './record-tables.ts'

export function roomAdvice(isClosed: boolean, shelf: Shelf): string {
  if (isClosed && shelf === 'general')
    return 'Remove what this machine no longer needs with `agent rm`, `agent vpc rm`, `agent volume rm` or `agent service rm`.'
  const advice = 'Remove what you no longer need with `agent unpublish` or `agent image rm`.'
  if (isClosed) return advice
  return `${advice} In the open network that takes up to 30 days to free room; a closed network has far more.`
}
