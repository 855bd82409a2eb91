/**
 * The closed networks whose signers the local Nix relies on: the first one, and those in `trusted_networks`. Nix names no network in its requests,
 * so otherwise any network that this machine joins could replace the builds of the others and of upstream caches. A command that names a
 * network, such as `agent get`, goes by that network's policy alone.
 */
import { fromHex } from '../../../../protocols/hex.ts'
import { peerIdOf, publisherOf } from '../../../engine/credentials/keys/peer-id.ts'
import { allowHint } from '../../../engine/credentials/missing-right.ts'
import type { RunningNetworks } from '../../../engine/networks/running-networks.ts'
import type { TrustedKeyView } from '../schemas.ts'
import type { MemberKey } from './trust.ts'

type Networks = Pick<RunningNetworks, 'wasFirst' | 'getClosed' | 'closed'>
type SignersIn = (network: string) => readonly MemberKey[]

export class TrustedNetworks {
  /** Those in `trusted_networks`. */
  ids: readonly string[]
  readonly #networks: Networks
  readonly #signersIn: SignersIn

  constructor(networks: Networks, signersIn: SignersIn, ids: readonly string[]) {
    this.#networks = networks
    this.#signersIn = signersIn
    this.ids = ids
  }

  /** The members' keys that count for the local Nix, by the network's id. */
  signersIn(id: string): readonly MemberKey[] {
    return this.has(id) ? this.#signersIn(id) : []
  }

  /** Those of all other members, for `agent trust ls`. */
  list(): TrustedKeyView[] {
    return this.#networks.closed().flatMap((network) =>
      this.signersIn(network.id).flatMap(({ name, text: key, member = '' }) => {
        const peerId = peerIdOf(fromHex(member))
        if (peerId === network.self) return []
        return { name, key, origin: 'member', member: `${network.nameOf(peerId)}.${network.name}` }
      }),
    )
  }

  /** How to have Nix trust a member's builds in a way that ends with its revocation, unlike `agent trust add`. Undefined if it does, or for a stranger. */
  adviceOn({ peerId, network: id }: { peerId: string; network: string }): string | undefined {
    const [network, key] = [this.#networks.getClosed(id), publisherOf(peerId)]
    if (network === undefined || key === undefined) return undefined
    if (!network.allows(key, 'content:sign'))
      return `The policy does not let this member provide Nix builds. ${allowHint(peerId, 'content:sign', network.name)}`
    if (this.has(id)) return undefined
    return `To let ${network.name} choose what Nix installs here, add "${id}" to trusted_networks in the configuration, and run \`agent config reload\`.`
  }

  has(id: string): boolean {
    return this.#networks.wasFirst(id) || this.ids.includes(id)
  }
}
