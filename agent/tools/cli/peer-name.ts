/** A peer in a table or list. In the open network it chooses its own name, and the quotes keep that from passing for a peer id, however it is shortened. */
export function peerName(
  { name, peerId }: { name?: string | null | undefined; peerId: string },
  network: string | null,
): string {
  return name && network === 'open' ? `"${name}"` : (name ?? peerId)
}

/** For a connected peer, which is a stranger unless it shares a closed network. */
export function connectedName(peer: { name: string | null; peerId: string; networks: readonly string[] }): string {
  return peerName(peer, peer.networks.find((one) => one !== 'open') ?? 'open')
}
