/** A publisher in a table. In the open network it chooses its own name, and the quotes keep that from passing for a peer id, however it is shortened. */
export function publisherCell(
  { name, peerId }: { name?: string | null | undefined; peerId: string },
  network: string | null,
): string {
  return name && network === 'open' ? `"${name}"` : (name ?? peerId)
}
