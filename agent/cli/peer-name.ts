/** A peer in a table or list. In the open network it chooses its own name, and the quotes keep that from passing for a peer id, however it is shortened. */
export function peerName(
  { name, peerId }: { name?: string | null | undefined; peerId: string },
  network: string | null,
): string {
  return name && network === 'open' ? `"${name}"` : (name ?? peerId)
}
