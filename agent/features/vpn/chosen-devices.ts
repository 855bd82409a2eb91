/** Which devices get a place in the tunnel when there are too many. */

/** Each has a socket. The helper takes twice as many, which leaves room for guests. */
export const DEVICES_MAX = 1_024

/** The most needed first. `placed` means that it has a place already. */
const USES = ['exit', 'connected', 'placed', 'none'] as const

export type Candidate = { peerId: string; use: (typeof USES)[number] }

/** Returns their peer ids. A device that is in several networks takes one place. */
export function chosenDevices(all: readonly Candidate[]): Set<string> {
  const byUse = all.toSorted((a, b) => USES.indexOf(a.use) - USES.indexOf(b.use))
  return new Set([...new Set(byUse.map(({ peerId }) => peerId))].slice(0, DEVICES_MAX))
}
