/**
 * One view of the artifacts in all of this node's networks, for searching, resolving and counting. Networks come and go at run time.
 *
 * An artifact shared in two networks appears twice: the network it is fetched from decides which peers are asked, and which may be served.
 *
 * Members' artifacts rank above those of strangers in the open network, who can choose any name. On a member of a closed network, a name resolves to
 * a stranger's artifact only when the open network is specified. A bare name means the default network, never another closed one; `publisher/name` means
 * one machine, in any of them.
 */

import { AgentError } from '../../base/error.ts'
import { type Side, sideOf } from '../../engine/content/open-and-closed.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import { peerIdOf, publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import {
  type Artifact,
  type Artifacts,
  type Candidate,
  type Claim,
  type Meaning,
  type SettledBy,
  theOne,
  unknownArtifact,
} from './artifacts.ts'
import { cidOf } from './cid-text.ts'

/** Search results examined when no artifact has exactly the requested name. */
const SIMILAR_MAX = 50
/** Suggestions that are looked up by a node's name in the open network. Strangers can make each take 0.1 s. */
const OPEN_CHECKS_MAX = 3

/** The artifacts of one network. */
export type NetworkArtifacts = Pick<
  Artifacts,
  | 'shares'
  | 'network'
  | 'search'
  | 'meanings'
  | 'ownMeanings'
  | 'open'
  | 'holders'
  | 'isPublisher'
  | 'isCredited'
  | 'candidates'
  | 'count'
  | 'own'
>

type Joined = Pick<
  RunningNetworks,
  'joined' | 'closed' | 'byDefault' | 'isAlone' | 'missingByDefault' | 'machineCalled'
>
type Entry = { name: string; artifacts: NetworkArtifacts }

export class Catalogs {
  readonly #joined: Joined
  /** By the network's id in hexadecimal. */
  readonly #networks = new Map<string, Entry>()

  constructor(joined: Joined) {
    this.#joined = joined
  }

  /** `name` is the network's local name. */
  add(name: string, artifacts: NetworkArtifacts): void {
    this.#networks.set(artifacts.network, { name, artifacts })
  }

  remove(network: string): void {
    this.#networks.delete(network)
  }

  /**
   * Best match first; without words, everything, newest first. The same content under the same name appears once per network.
   *
   * @throws {AgentError} `not-found` for a network that this node is not in, like every method that takes a network.
   */
  search(words: string, limit: number, network?: string): { artifacts: Meaning[]; truncated: boolean } {
    const results = this.#of(network).map(({ artifacts }) => artifacts.search(words, limit))
    const all = mergedBestFirst(
      words,
      results.map(({ artifacts }) => artifacts),
    )
    return {
      artifacts: all.slice(0, limit),
      truncated: all.length > limit || results.some(({ truncated }) => truncated),
    }
  }

  /**
   * Resolves a CID, a name or `publisher/name`. Among records of the same content it prefers this node's own, then one in a closed network (so that
   * strangers do not learn what is requested), then a member's, then the newest. Without a network, a CID means this node's own records
   * and those of the default network. Another letter case is only suggested, since anyone could publish the exact one later.
   *
   * @throws {AgentError} `not-found`, also when only strangers use the name or CID and the open network was not specified; `usage` when it is ambiguous.
   */
  resolve(ref: string, network?: string, by: SettledBy = 'content'): Artifact {
    const byDefault = this.#joined.byDefault()
    const isExact = network !== undefined || this.#joined.isAlone()
    const cid = cidOf(ref)
    const at = ref.lastIndexOf('/') + 1
    // The publisher is settled first, whoever has the artifact.
    const peerId = isExact || at === 0 ? undefined : this.#joined.machineCalled(ref.slice(0, at - 1))
    const isByPublisher = (one: Meaning) => peerId === undefined || peerIdOf(one.publisher) === peerId
    const isBare = !isExact && at === 0
    const places = [OPEN_NETWORK_ID, byDefault?.id]
    const counts = (one: Pick<Meaning, 'network' | 'isOwn'>) =>
      isExact || (cid !== undefined && one.isOwn) || (!isFromStranger(one) && (!isBare || places.includes(one.network)))
    // Unless the open network is meant, strangers' records do not count, and there can be thousands of them.
    const meaningsIn = ({ artifacts }: Entry) =>
      isExact || artifacts.network !== OPEN_NETWORK_ID ? artifacts.meanings(ref) : artifacts.ownMeanings(ref)
    const near = cid === undefined ? [] : this.#near(cid, network).flatMap(meaningsIn)
    const all = near.length > 0 ? near : this.#of(network).flatMap(meaningsIn)
    const closed = this.#joined.closed()
    const isByMember = (one: Meaning) => closed.some(({ members }) => members.isMember(one.publisher))
    const meanings = all.filter(counts).filter(isByPublisher)
    if (meanings.length === 0) {
      const name = ref.slice(at)
      const isName = name !== '' && cid === undefined
      const similar = isName ? this.search(name, SIMILAR_MAX, network).artifacts.filter(counts) : []
      // Whoever names a publisher does not mean another's artifact.
      const refOf = (one: Meaning) => ref.slice(0, at) + one.name
      const fitting =
        at === 0
          ? similar
          : this.#publishedBy(
              ref.slice(0, at),
              similar.filter((one) => one.name !== name),
            )
      const names = [...new Set(fitting.map(refOf))]
      const has = ({ id }: { id: string }) => all.some((one) => one.network === id)
      const missing = isBare ? this.#joined.missingByDefault(`artifact ${ref}`, has) : undefined
      const open = isExact ? undefined : this.#networks.get(OPEN_NETWORK_ID)?.artifacts
      const inOpen = (open && unlessAmbiguous(open, ref))?.filter(isFromStranger) ?? []
      // A stranger can publish under any likely mistake, which must not hide what the user probably meant.
      const hint = this.#dotted(ref) ?? (names.length > 0 ? unknownArtifact(ref, names) : undefined)
      throw (
        missing ??
        (inOpen.length > 0 ? openOnly(ref, inOpen.some(isByMember), hint?.next) : (hint ?? unknownArtifact(ref)))
      )
    }
    const rankOf = (one: Meaning) => (one.network !== OPEN_NETWORK_ID ? 0 : isByMember(one) ? 1 : 2)
    meanings.sort((a, b) => rankOf(a) - rankOf(b) || b.issued - a.issued)
    const areSeveral = new Set(meanings.map((one) => one.network)).size > 1
    const meant = theOne(ref, meanings, by, areSeveral ? (one) => this.#networks.get(one.network)?.name : undefined)
    const artifact = meant && this.open(meant)
    if (artifact) return artifact
    throw unknownArtifact(ref)
  }

  /** Those whose names also exist after `prefix`, which is `publisher/`. */
  #publishedBy(prefix: string, similar: Meaning[]): Meaning[] {
    const isByKey = publisherOf(prefix.slice(0, -1)) !== undefined
    let left = OPEN_CHECKS_MAX
    return similar.filter(
      ({ name, network }) => (isByKey || network !== OPEN_NETWORK_ID || left-- > 0) && this.has(prefix + name, network),
    )
  }

  /** Reads a match's record; undefined if it has since been removed. */
  open(meaning: Meaning): Artifact | undefined {
    return this.#networks.get(meaning.network)?.artifacts.open(meaning)
  }

  /** See `Artifacts.isPublisher`. Only a peer id will do while the network does not run. */
  isPublisher(typed: string, peerId: string, network: string): boolean {
    return this.#networks.get(network)?.artifacts.isPublisher(typed, peerId) ?? typed === peerId
  }

  has(ref: string, network: string): boolean {
    return this.#of(network).some(({ artifacts }) => unlessAmbiguous(artifacts, ref)?.length !== 0)
  }

  /** See `Artifacts.isCredited`. */
  isCredited(ref: string, artifact: Artifact): boolean {
    return this.#networks.get(artifact.network)?.artifacts.isCredited(ref, artifact) ?? false
  }

  /** The networks in which this node publishes this content. */
  sharing(cid: string): string[] {
    return this.#of(undefined).flatMap(({ artifacts }) => (artifacts.shares(cid) ? artifacts.network : []))
  }

  /** One record of a CID for this node and each member that lists it: this node's first, then the newest. A stranger's could give it any name. */
  byMembers(cid: string, network: string): Meaning[] {
    const closed = this.#joined.closed()
    const isKnown = (one: Meaning) =>
      !isFromStranger(one) || closed.some(({ members }) => members.isMember(one.publisher))
    const known = this.#networks.get(network)?.artifacts.meanings(cid).filter(isKnown) ?? []
    const byPublisher = Map.groupBy(known, ({ publisher }) => peerIdOf(publisher))
    return [...byPublisher.values()].flatMap((all) => all.slice(0, 1)).sort((a, b) => Number(b.isOwn) - Number(a.isOwn))
  }

  /** Peer ids of the publishers of this content. */
  holders(cid: string, network?: string): string[] {
    return [...new Set(this.#of(network).flatMap(({ artifacts }) => artifacts.holders(cid)))]
  }

  /** Nix artifacts of members, or of the open network, that may contain the path with this hash part. */
  candidates(hashPart: string, side: Side, isMeant?: (claim: Claim) => boolean, rowsMax?: number): Candidate[] {
    return this.#of(undefined)
      .filter(({ artifacts }) => sideOf(artifacts.network) === side)
      .flatMap(({ artifacts }) => artifacts.candidates(hashPart, isMeant, rowsMax))
  }

  /** Counts live artifact records, once per network. */
  count(): { own: number; known: number } {
    const counts = this.#of(undefined).map(({ artifacts }) => artifacts.count())
    return {
      own: counts.reduce((sum, { own }) => sum + own, 0),
      known: counts.reduce((sum, { known }) => sum + known, 0),
    }
  }

  /** What this node shares. */
  own(network?: string): Artifact[] {
    return this.#of(network).flatMap(({ artifacts }) => artifacts.own())
  }

  /** Services have their network in the name, so people try that with artifacts too. */
  #dotted(ref: string): AgentError | undefined {
    const unknown = unknownArtifact(ref)
    const [, name, network] = /^(.+)\.([^.]+)$/.exec(ref) ?? []
    if (!this.#joined.joined().some((one) => one.name === network)) return undefined
    return new AgentError(unknown.code, unknown.message, {
      next: `To name the network, write \`${name} --network ${network}\`.`,
    })
  }

  /** The default network, and those where this node shares the CID. */
  #near(cid: string, network: string | undefined): Entry[] {
    const byDefault = this.#joined.byDefault()?.id
    return this.#of(network).filter(({ artifacts }) => artifacts.network === byDefault || artifacts.shares(cid))
  }

  #of(network: string | undefined): Entry[] {
    if (network === undefined) return [...this.#networks.values()]
    const entry = this.#networks.get(network)
    if (entry) return [entry]
    throw new AgentError('not-found', `this node is not in the network ${network}`, {
      next: '`agent network ls` shows its networks.',
    })
  }
}

/**
 * Ranks are not comparable across networks (a word is rare in one and common in another), so the lists are interleaved. Strangers' artifacts
 * come last. Otherwise exact name matches come first, or the newest when there is no query.
 */
function mergedBestFirst(words: string, lists: readonly Meaning[][]): Meaning[] {
  const typed = words.trim()
  const ranked = lists.flatMap((list) => list.map((artifact, place) => ({ artifact, place })))
  const order = ({ artifact, place }: (typeof ranked)[number]) =>
    artifact.name === typed ? -1 : typed === '' ? 0 : place
  ranked.sort(
    (a, b) =>
      Number(isFromStranger(a.artifact)) - Number(isFromStranger(b.artifact)) ||
      order(a) - order(b) ||
      b.artifact.issued - a.artifact.issued,
  )
  return ranked.map(({ artifact }) => artifact)
}

/** Published in the open network by another node. */
function isFromStranger({ network, isOwn }: Pick<Meaning, 'network' | 'isOwn'>): boolean {
  return network === OPEN_NETWORK_ID && !isOwn
}

function openOnly(ref: string, isByMember: boolean, hint: string | undefined): AgentError {
  const message = isByMember
    ? `${ref} is shared only in the open network`
    : `no member shares ${ref}; strangers do, in the open network`
  return new AgentError('not-found', message, {
    next: `${hint ? `${hint} Otherwise, ` : ''}\`agent show ${ref} --network open\` shows who, and \`agent get ${ref} --network open\` fetches it.`,
  })
}

function unlessAmbiguous(artifacts: NetworkArtifacts, ref: string): Meaning[] | undefined {
  try {
    return artifacts.meanings(ref)
  } catch (error) {
    if (error instanceof AgentError && error.code === 'usage') return undefined
    throw error
  }
}
