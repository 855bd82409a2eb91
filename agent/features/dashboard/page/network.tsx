/** The closed network that the page shows. Blocks get it from here, so that all of them switch together. */
import type { MemberList, MemberView, NetworkDetail, NetworkList } from '../../network-admin/schemas.ts'
import type { ConfinedStatus } from '../../status/schemas.ts'
import { at } from './api.tsx'
import { useLive } from './live.tsx'

/** What every block is drawn from. `network` is a local name, and undefined if this machine is in no closed network. */
export type BlockProps = { status: ConfinedStatus; network: string | undefined }

/** What to call a member that is not online: just after its start, the agent may simply not have reached it. */
export function absenceOf({ warnings, notices }: ConfinedStatus, peerId: string): 'offline' | 'not reached yet' {
  const isKnown = [...warnings, ...notices].some(
    ({ code, about }) => code === 'member.offline' && about?.peerId === peerId,
  )
  return isKnown || !notices.some(({ code }) => code === 'network.checking') ? 'offline' : 'not reached yet'
}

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
