/** Which devices get a place in the tunnel when there are too many. Any issuer can invent members, so arrival order only breaks ties. */
import { inTurns } from '../../engine/mesh/limits/yielding.ts'

/** Each has a socket. The helper takes twice as many, which leaves room for guests. */
export const DEVICES_MAX = 1_024

export type Candidate = {
  peerId: string
  network: string
  /** The delegate that its membership depends on, if any. */
  delegate: string | undefined
  use: 'exit' | 'connected' | 'placed' | 'none'
}

const USES: readonly Candidate['use'][] = ['exit', 'connected', 'placed', 'none']

/** Networks get equal shares. In each, the exit and the root key's members come first, and delegates share the rest. */
export function chosenDevices(all: readonly Candidate[]): Set<string> {
  const byUse = all.toSorted((a, b) => USES.indexOf(a.use) - USES.indexOf(b.use))
  const isFirst = ({ use, delegate }: Candidate) => use === 'exit' || delegate === undefined
  const delegated = inTurns(
    byUse.filter((one) => !isFirst(one)),
    ({ network, delegate }) => `${network} ${delegate}`,
  )
  const chosen = new Set<string>()
  for (const { one } of inTurns(
    [...byUse.filter(isFirst), ...delegated.map(({ one }) => one)],
    ({ network }) => network,
  ))
    if (chosen.size < DEVICES_MAX) chosen.add(one.peerId)
  return chosen
}
