/** Tells commands and the dashboard which listed artifacts and images anyone could have published. */

/** In place of a publisher's peer id, for a CID that no member lists in the open network. */
export const UNKNOWN_STRANGER = 'unknown'

export function isStrangers({ network, own }: { network?: string | null; own: boolean }): boolean {
  return network === 'open' && !own
}
