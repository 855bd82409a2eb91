/** Tells commands and the dashboard which listed artifacts and images anyone could have published. */

export function isStrangers({ network, own }: { network?: string | null; own: boolean }): boolean {
  return network === 'open' && !own
}
