/** How a sentence names a member. */

import { printable } from '../../../base/printable.ts'
import { shorten } from '../../../tools/cli/table.ts'

const PEER_ID_WIDTH = 16

/** `pear (12D3KooW…iLiFq7q)`. */
export function nameText({ name, peerId }: { name?: string | null | undefined; peerId: string }): string {
  const short = printable(shorten(peerId, PEER_ID_WIDTH, 'middle'))
  return name && name !== peerId ? `${printable(name)} (${short})` : short
}
