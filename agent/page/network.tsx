/** The closed network that the page shows. Blocks get it from here, so that all of them switch together. */
import type { MemberList, MemberView, NetworkDetail, NetworkList } from '../members/api.ts'
import type { ConfinedStatus } from '../status/api.ts'
import { at } from './api.tsx'
import { useLive } from './live.tsx'

/** What every block is drawn from. `network` is a local name, and undefined if this machine is in no closed network. */
export type BlockProps = { status: ConfinedStatus; network: string | undefined }

/** Something that is wrong. The headline shows the worst, with its button. This machine's own go first, so that no member can bury them. */
export type Trouble = { isDown: boolean; isOwn: boolean; text: string; button: string; onClick: () => void }

/** Current members: this machine first, and the others by name. */
export function useMembers(network: string): MemberView[] | undefined {
  return useLive<MemberList>(at`members?network=${network}`)
    ?.members.filter(({ state }) => state === 'here' || state === 'away')
    .sort((a, b) => Number(b.own) - Number(a.own) || a.name.localeCompare(b.name))
}

/** Includes what this machine may do there. */
export function useNetwork(network: string): NetworkDetail | undefined {
  return useLive<NetworkList>('networks')?.networks.find(({ name }) => name === network)
}
