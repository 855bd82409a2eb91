/**
 * The keys of the connected peers. A query may ask about ten thousand publishers at once, and converting each key to a peer id would take half a second.
 */
import { hexOf } from '../../../protocols/hex.ts'
import { publisherOf } from '../credentials/keys/peer-id.ts'

export class ConnectedKeys {
  readonly #connected: () => readonly string[]
  /** By peer id. Kept between readings, so that each is parsed once. */
  #keys = new Map<string, Uint8Array | undefined>()
  /** By key in hexadecimal. Valid until the running code yields. */
  #peerIds: Map<string, string> | undefined

  constructor(connected: () => readonly string[]) {
    this.#connected = connected
  }

  /** Undefined unless that peer is connected. */
  peerIdOf(key: Uint8Array): string | undefined {
    return this.#read().get(hexOf(key))
  }

  #read(): Map<string, string> {
    if (this.#peerIds !== undefined) return this.#peerIds
    this.#keys = new Map(this.#connected().map((peerId) => [peerId, this.#keys.get(peerId) ?? publisherOf(peerId)]))
    this.#peerIds = new Map(this.#keys.entries().flatMap(([peerId, key]) => (key ? [[hexOf(key), peerId]] : [])))
    queueMicrotask(() => {
      this.#peerIds = undefined
    })
    return this.#peerIds
  }
}
