/**
 * The endpoint's generated certificate, and the pin by which clients recognise it. Clients trust the key, so the certificate is only its
 * wrapper: a fixed template (RFC 5280, section 4.1) that is filled in at each start. Node can read certificates but not make them.
 */
import { createHash, createPublicKey, type KeyObject, sign, X509Certificate } from 'node:crypto'

const TAG = { integer: 0x02, bits: 0x03, oid: 0x06, text: 0x0c, utcTime: 0x17, time: 0x18, sequence: 0x30, set: 0x31 }
const ECDSA_WITH_SHA256 = Buffer.from('2a8648ce3d040302', 'hex')
const COMMON_NAME = Buffer.from('550403', 'hex')

/** The hash of the public key, as curl's --pinnedpubkey takes it. */
export function pinOf({ publicKey }: X509Certificate): string {
  const hash = createHash('sha256').update(publicKey.export({ type: 'spki', format: 'der' }))
  return `sha256//${hash.digest('base64')}`
}

/** `key` is an ECDSA key. The certificate never expires, and says nothing about the node. */
export function selfSigned(key: KeyObject): X509Certificate {
  const algorithm = der('sequence', der('oid', ECDSA_WITH_SHA256))
  const name = der('sequence', der('set', der('sequence', der('oid', COMMON_NAME), der('text', Buffer.from('agent')))))
  const validity = der(
    'sequence',
    der('utcTime', Buffer.from('700101000000Z')),
    der('time', Buffer.from('99991231235959Z')),
  )
  const publicKey = createPublicKey(key).export({ type: 'spki', format: 'der' })
  const signed = der('sequence', der('integer', Buffer.of(1)), algorithm, name, validity, name, publicKey)
  return new X509Certificate(der('sequence', signed, algorithm, der('bits', Buffer.of(0), sign('sha256', signed, key))))
}

function der(tag: keyof typeof TAG, ...parts: Buffer[]): Buffer {
  const content = Buffer.concat(parts)
  const { length } = content
  const prefix = length < 0x80 ? [length] : length < 0x100 ? [0x81, length] : [0x82, length >> 8, length & 0xff]
  return Buffer.concat([Buffer.of(TAG[tag], ...prefix), content])
}
