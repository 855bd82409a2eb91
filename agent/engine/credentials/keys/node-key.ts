/**
 * The node's permanent Ed25519 key, generated on first start and readable only by its owner. It is the libp2p identity and signs the node's
 * records. Losing it means losing that identity, so an existing file is never overwritten.
 */
import { generateKeyPairSync, type KeyObject, sign } from 'node:crypto'
import { privateKeyFromRaw } from '@libp2p/crypto/keys'
import type { Ed25519PrivateKey } from '@libp2p/interface'
import { peerIdFromPrivateKey } from '@libp2p/peer-id'
import { rawPublicKey, readKeyFile, writeKeyFile } from './key-file.ts'

const IF_LOST = 'Restore it from a backup. Without one, move the file away: the node then starts with a new identity.'

/** The part of a key needed for signing. */
type Signer = {
  /** Raw Ed25519 public key, 32 bytes. */
  readonly publicKey: Uint8Array
  /** Ed25519 signature, 64 bytes. */
  sign(bytes: Uint8Array): Uint8Array
}

export type NodeKey = Signer & {
  /** The peer id in its usual base58 form (12D3Koo...). */
  readonly peerId: string
  /** For libp2p's handshake only. */
  readonly libp2pKey: Ed25519PrivateKey
}

/**
 * Loads the key at `path`, generating it if the file does not exist.
 *
 * @throws {AgentError} `corrupt` when the file is not an Ed25519 key, `not-allowed` when it cannot be read.
 */
export function loadOrMakeNodeKey(path: string): NodeKey {
  return nodeKeyFrom(readKeyFile(path, IF_LOST) ?? makeKey(path))
}

/** Loads the key at `path`; undefined if the file does not exist. */
export function loadNodeKey(path: string): NodeKey | undefined {
  const key = readKeyFile(path, IF_LOST)
  return key && nodeKeyFrom(key)
}

/** A key that lives in memory only, for tests. */
export function ephemeralNodeKey(): NodeKey {
  return nodeKeyFrom(generateKeyPairSync('ed25519').privateKey)
}

function makeKey(path: string): KeyObject {
  const { privateKey } = generateKeyPairSync('ed25519')
  writeKeyFile(path, privateKey)
  return privateKey
}

function nodeKeyFrom(key: KeyObject): NodeKey {
  const { d, x } = key.export({ format: 'jwk' })
  const libp2pKey = privateKeyFromRaw(
    Buffer.concat([Buffer.from(d ?? '', 'base64url'), Buffer.from(x ?? '', 'base64url')]),
  )
  if (libp2pKey.type !== 'Ed25519') throw new TypeError('a raw key of 64 bytes is Ed25519')
  return {
    publicKey: rawPublicKey(key),
    peerId: peerIdFromPrivateKey(libp2pKey).toString(),
    libp2pKey,
    sign: (bytes) => sign(null, bytes, key),
  }
}
