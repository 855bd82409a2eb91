/**
 * What the root key had revoked when this node left a network, so that a revoked key cannot invite it back. The statements are encrypted with
 * the network's id, which leaving deletes and a token brings back: until then, they say nothing about the network.
 *
 * Known gap: a former member of whose revocation this node had not heard can still invite it back.
 */
import { createCipheriv, createDecipheriv, hash, randomBytes } from 'node:crypto'
import type { Revocation } from '../../../protocols/membership/revocation.ts'

const CIPHER = 'aes-256-gcm'
const NONCE_BYTES = 12
const TAG_BYTES = 16

/** A delegate's revocation can be undone, so it is not kept. */
export function sealRevocations(id: string, all: readonly Revocation[]): Uint8Array[] {
  return all
    .filter(({ statement, delegation }) => delegation === undefined && ['member', 'issuer'].includes(statement.scope))
    .map(({ bytes }) => {
      const nonce = randomBytes(NONCE_BYTES)
      const cipher = createCipheriv(CIPHER, keyOf(id), nonce)
      return Buffer.concat([nonce, cipher.update(bytes), cipher.final(), cipher.getAuthTag()])
    })
}

export function unsealRevocation(id: string, sealed: Uint8Array): Uint8Array {
  const cipher = createDecipheriv(CIPHER, keyOf(id), sealed.subarray(0, NONCE_BYTES))
  cipher.setAuthTag(sealed.subarray(-TAG_BYTES))
  return Uint8Array.from(Buffer.concat([cipher.update(sealed.subarray(NONCE_BYTES, -TAG_BYTES)), cipher.final()]))
}

function keyOf(id: string): Buffer {
  return hash('sha256', `left revocations ${id}`, 'buffer')
}
