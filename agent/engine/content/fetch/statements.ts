/** Requests and validates what a peer advertises about a blob: its size, its piece list and the pieces it has. */

import { hash } from 'node:crypto'
import { publicKeyFromRaw } from '@libp2p/crypto/keys'
import { peerIdFromPublicKey } from '@libp2p/peer-id'
import { WireError } from '../../../../protocols/error.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import type { PieceAsker, PieceHashes } from '../../../../protocols/pieces/exchange.ts'
import { isAbout, readList } from '../../../../protocols/pieces/list-statement.ts'
import { isSameList, PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { reasonOf } from '../../../base/error.ts'
import type { PieceList } from '../content.ts'
import { Deadline, type Grace } from './deadline.ts'

/** For the list timeout: the size assumed when unknown, and the largest size counted. */
const UNKNOWN_BYTES = 2 ** 32
const LISTING_BYTES_MAX = 2 ** 35
/** A blob with a size limit up to this is probably one piece, which is requested with the list to save a round trip. */
const LIKELY_SMALL_BYTES = 16 * PIECE_BYTES

export type Stated = {
  list: PieceList
  /** Bitmap of what the peer has; undefined when it has all of it. */
  pieces: Uint8Array | undefined
  /** Other peers that asked it for the blob. */
  askers: readonly string[] | undefined
  /** The signed list. */
  signed: SignedList | undefined
  /** The first piece, unverified, if it was requested with the list. */
  first: Uint8Array | undefined
}

/** A signed piece list and its signer. */
export type SignedList = { peerId: string; bytes: Uint8Array }

/** The peer to ask, and the hex id of the network. */
type Asked = { peerId: string; network: string }

type Terms = Asked & {
  /** The expected size, if known. */
  sizeBytes: number | undefined
  sizeBytesMax: number
  /** The idle timeout, and its extension per GiB the peer may have to read. */
  patienceMs: number
  listMsPerGib: number
  grace: Grace
  /** The list in use, which need not be sent again. */
  known: PieceList | undefined
  /** Request no piece with the list, because all will arrive another way. */
  isListOnly: boolean
  /** Awaited before a long list is read. Throws to refuse it. */
  admit: (sizeBytes: number) => Promise<void>
}

/** @throws {WireError} */
export async function stateList(
  requester: PieceAsker,
  digest: Uint8Array,
  { sizeBytes, sizeBytesMax, patienceMs, listMsPerGib, grace, known, isListOnly, admit, ...asked }: Terms,
  signal: AbortSignal,
): Promise<Stated> {
  const readBytes = Math.min(sizeBytes ?? UNKNOWN_BYTES, sizeBytesMax, LISTING_BYTES_MAX)
  using deadline = new Deadline(patienceMs + (listMsPerGib * readBytes) / 2 ** 30, signal, grace)
  const bound = { sizeBytesMax: sizeBytes ?? sizeBytesMax, admit: (bytes: number) => deadline.hold(admit(bytes)) }
  const isSmall = known === undefined && (sizeBytes === undefined ? sizeBytesMax : sizeBytes) <= LIKELY_SMALL_BYTES
  const { stated, first }: { stated: PieceHashes; first?: Uint8Array | undefined } =
    isSmall && sizeBytes !== 0 && !isListOnly
      ? await requester.hashesAndFirst(digest, bound, deadline.signal)
      : { stated: await requester.hashes(digest, { ...bound, known }, deadline.signal) }
  if (sizeBytes !== undefined && stated.sizeBytes !== sizeBytes)
    throw new WireError('refused', `it has ${stated.sizeBytes} bytes instead of ${sizeBytes}`)
  checkEmpty(stated, digest)
  const { pieces, askers } = stated
  const isKnown = known && isSameList(known, stated)
  const signed = stated.signed && signedBy(stated.signed, { ...stated, digest }, asked)
  return { list: isKnown ? known : stated, pieces, askers, signed, first }
}

/** An empty list has no last piece to withhold from readers, so it must be verified at once. @throws {WireError} `mismatch` */
export function checkEmpty({ sizeBytes }: PieceList, digest: Uint8Array): void {
  if (sizeBytes === 0 && !hash('sha256', '', 'buffer').equals(digest))
    throw new WireError('mismatch', 'it claims that the blob is empty')
}

/** @throws {WireError} `mismatch` if the signed list is invalid: the sender forged it or relayed it unchecked. */
function signedBy(
  bytes: Uint8Array,
  { digest, sizeBytes, root, pieces }: PieceHashes & { digest: Uint8Array },
  { peerId, network }: Asked,
): SignedList {
  try {
    const statement = readList(bytes)
    if (!isAbout(statement, { network: fromHex(network), digest, sizeBytes, root }))
      throw new Error('it describes a different list')
    const signer = peerIdFromPublicKey(publicKeyFromRaw(statement.signer)).toString()
    if (pieces === undefined && signer !== peerId) throw new Error('it was signed by a different node')
    return { peerId: signer, bytes }
  } catch (cause) {
    throw new WireError('mismatch', `its signed piece list is invalid: ${reasonOf(cause)}`, { cause })
  }
}
