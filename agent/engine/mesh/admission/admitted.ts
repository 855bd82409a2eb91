/** What the gate keeps about an admitted connection, and the reasons for which that admission ends or is renewed. */
import type { Connection, MultiaddrConnection, PeerId } from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import { type Admission, isTimely, type Party } from '../../../../protocols/hello/hello.ts'
import type { Chain, Member } from '../../../../protocols/membership/certificate.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'

/** A guest (relay/guests.ts) must become a member within this time. */
export const GUEST_MS_MAX = 60_000
/** Time to redial a peer that was just connected and to exchange the hello. */
const TELL_MS_MAX = 5_000

/** This node's certificates when a hello began. It withholds those that are outside their validity period. */
export type OwnChains = { readonly presented?: Chain[]; readonly withheld?: Chain[] }

/** An admitted connection. */
export type Live = {
  readonly peerId: string
  readonly direction: Connection['direction']
  readonly raw: MultiaddrConnection
  readonly sinceMs: number
  admission: Admission
  /** By network id, the latest membership that the peer has proven since this connection opened, on any connection. A later hello cannot remove one. */
  readonly proven: Map<string, Member>
  own: OwnChains
  /** When the last hello began, from performance.now(). */
  greetedMs: number
  /** The earliest time to repeat the hello, from performance.now(). */
  repeatMs: number
}

export type Dialler = { openConnection(peer: PeerId, options: { signal: AbortSignal }): Promise<unknown> }

/** `why` is shown to users. With `isRevoked`, the peer may not know of the revocation yet. `member` is the membership that ended. */
type Loss = { readonly why: string; readonly isRevoked: boolean; readonly member?: Member }

/** Why an admitted connection must be cut; undefined if it may stay. */
export function lossOf({ admission: { open, members, guest }, proven, sinceMs }: Live, party: Party): Loss | undefined {
  const now = party.now()
  const isOver = members.length === 0 && !open && now - sinceMs >= GUEST_MS_MAX
  if (guest !== undefined && isOver) return ended('the guest did not join a network in time')
  for (const member of new Set([...members, ...proven.values()])) {
    const loss = endOf(member, party, now)
    if (loss !== undefined) return { ...loss, member }
  }
  return members.length === 0 && open && !party.isOpen() ? ended('the open network was switched off') : undefined
}

function endOf(member: Member, party: Party, now: number): Loss | undefined {
  const own = party.networks().find(({ network }) => sameBytes(network, member.network))
  if (own === undefined) return ended('this node left the network')
  if (member.notAfter <= now) return ended('the certificate expired')
  const revocations = party.revocations(member.network)
  const fault = revocations.faultOf(member)
  if (fault === 'revoked') return revoked('the key was revoked')
  if (fault !== undefined) return revoked('the issuer of the certificate was revoked')
  const isOut = revocations.faultOf({ key: party.key.publicKey, chain: own.chain }) !== undefined
  return isOut ? revoked('the membership of this node was revoked') : undefined
}

export function ownChains(party: Party): OwnChains {
  const chains = party.chains?.() ?? party.networks().map(({ chain }) => chain)
  return Object.groupBy(chains, (chain) => (isTimely(chain, party.now()) ? 'presented' : 'withheld'))
}

/** Whether the hello is due again: a certificate of either side has entered its validity period since, or this node has replaced one whose issuer was revoked. */
export function isOutdated({ own: { presented = [], withheld = [] }, admission }: Live, party: Party): boolean {
  const refused = admission.faults.flatMap(({ untimely }) => untimely ?? [])
  if ([...withheld, ...refused].some((chain) => isTimely(chain, party.now()))) return true
  return party.networks().some(({ network, chain: current }) => {
    const isVoid = (chain: Chain) =>
      party.revocations(network).faultOf({ key: party.key.publicKey, chain }) !== undefined
    const before = presented.find(({ statement }) => sameBytes(statement.network, network))
    return before !== undefined && before !== current && isVoid(before) && !isVoid(current)
  })
}

/** Redials a peer so that the hello delivers the revocation that cut it off. Never rejects. */
export async function deliverRevocation(peerId: string, dialler: Dialler | undefined, log: Log): Promise<void> {
  try {
    await dialler?.openConnection(peerIdFromString(peerId), { signal: AbortSignal.timeout(TELL_MS_MAX) })
  } catch (error) {
    // Expected: we refuse the peer after informing it, or it is offline and will learn when it reconnects.
    log.debug({ peerId, reason: reasonOf(error) }, 'revocation.dial_ended')
  }
}

function ended(why: string): Loss {
  return { why, isRevoked: false }
}

function revoked(why: string): Loss {
  return { why, isRevoked: true }
}
