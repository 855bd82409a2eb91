/**
 * Suspends WireGuard's roaming while someone abuses it. WireGuard answers to where a peer's last packet came from. A former relay that has kept some packets
 * back can send them from anywhere, and gets new ones to keep each time. Always restricting the sources would cut off peers whose agents are down.
 *
 * Known gap: any member can keep roaming suspended, and a former relay can still divert a few packets unnoticed.
 */
import { isIPv4 } from 'node:net'
import { ITEMS_MAX, type Place, placeText } from '../../system/helpers/vpn/wanted.ts'
import { isAlive, type Link, type Path } from './link.ts'

/** An honest peer that has moved probes from its new place within a second. */
const STRAYS = { count: 3, withinMs: 30_000 }
/** WireGuard refuses the packets of a session after three minutes. */
const SUSPENDED_MS = 4 * 60_000

type Linked = { readonly link: Pick<Link, 'paths' | 'endpoint' | 'isInDoubt'> }

export class Roaming<Peer extends Linked> {
  readonly #now: () => number
  /** When each peer's endpoint was last seen off its paths. */
  readonly #straysMs = new WeakMap<Peer, number[]>()
  #last: { peer: Peer; place: Place; atMs: number } | undefined

  constructor(now = () => performance.now()) {
    this.#now = now
  }

  /** The latest, while roaming is suspended. */
  get abuse(): { peer: Peer; place: Place } | undefined {
    return this.#last && this.#now() - this.#last.atMs < SUSPENDED_MS ? this.#last : undefined
  }

  /** Call once for each look at WireGuard. */
  check(peer: Peer): void {
    const { endpoint, paths, isInDoubt } = peer.link
    if (endpoint === undefined || isInDoubt || paths.some(({ place }) => placeText(place) === placeText(endpoint)))
      return
    const atMs = this.#now()
    const recent = (this.#straysMs.get(peer) ?? []).filter((ms) => atMs - ms < STRAYS.withinMs)
    const all = [...recent, atMs].slice(-STRAYS.count)
    this.#straysMs.set(peer, all)
    if (all.length === STRAYS.count) this.#last = { peer, place: endpoint, atMs }
  }

  /** Where WireGuard's packets may come from; undefined if from anywhere. `guests` are their present endpoints, which a handshake still changes. */
  sources(peers: Iterable<Peer>, guests: readonly Place[]): Place[] | undefined {
    if (this.abuse === undefined) return undefined
    // Each peer's best place comes before any other's second, so that none can crowd out another.
    const ranked = [...peers].flatMap(({ link }) => placesOf(link).map((place, rank) => ({ place, rank })))
    const places = [...guests, ...ranked.sort((a, b) => a.rank - b.rank).map(({ place }) => place)]
    return places
      .filter(isListable)
      .slice(0, ITEMS_MAX)
      .sort((a, b) => placeText(a).localeCompare(placeText(b)))
  }
}

/** The one in use, then those that work, then those that once did. */
function placesOf({ paths, endpoint }: Linked['link']): Place[] {
  const isInUse = ({ place }: Path) => endpoint !== undefined && placeText(place) === placeText(endpoint)
  const hasAnswered = ({ rttMs }: Path) => rttMs !== undefined
  return paths
    .filter(({ kind }) => kind !== 'mesh')
    .sort((a, b) => +isInUse(b) - +isInUse(a) || +isAlive(b) - +isAlive(a) || +hasAnswered(b) - +hasAnswered(a))
    .map(({ place }) => place)
}

/** Members choose their places, and one that the helper or nft refuses would close the VPN. */
function isListable({ address, port }: Place): boolean {
  return port > 0 && (isIPv4(address) || /^[\da-f:]+$/.test(address))
}
