/** What a peer can send before anybody knows who it is: a key, a handshake and the first messages. */
import { publicKeyFromProtobuf } from '@libp2p/crypto/keys'
import type { ConnectionEncrypter } from '@libp2p/interface'
import { expect, test, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { noiseCrypto } from '../../../../../agent/engine/mesh/transports/noise-cipher.ts'
import { openGate } from '../../../../support/open-gate.ts'
import { soon } from '../../../../support/waiting.ts'
import { addressesOf, startHost, until } from '../nodes.ts'

/** Its second element is a sequence of integers, which the library would read as a length of 0x63636363. */
const RSA_KEY = Buffer.from('0800121930000201013000020102020184020163020163020163020163', 'hex')
const STATIC_KEY_BYTES = 32

test('libp2p reads no key but Ed25519', async () => {
  await startHost()
  for (const key of [RSA_KEY, Buffer.from(`08021220${'02'.repeat(32)}`, 'hex')])
    expect(() => publicKeyFromProtobuf(key)).toThrow('not an Ed25519 key')
})

test.each([
  ['the handshake is too long', Buffer.from([0x4a, 0x80, 0x10, ...Buffer.alloc(2_048)])],
  ['not an Ed25519 key', Buffer.from([0x0a, RSA_KEY.byteLength, ...RSA_KEY])],
])('a dial fails if %s', async (reason, field) => {
  const encrypt = noiseCrypto.chaCha20Poly1305Encrypt.bind(noiseCrypto)
  using _ = vi.spyOn(noiseCrypto, 'chaCha20Poly1305Encrypt').mockImplementation((plain, nonce, ad, key) => {
    const isPayload = ad.byteLength > 0 && plain.byteLength > STATIC_KEY_BYTES
    return encrypt(isPayload ? Buffer.concat([plain.subarray(), field]) : plain, nonce, ad, key)
  })
  const [near, far] = [await startHost(), await startHost()]
  await expect(near.dial(addressesOf(far), soon())).rejects.toThrow(reason)
})

test('a flood of tiny messages in place of the hello ends the connection', async () => {
  const key = ephemeralNodeKey()
  const gate = openGate(key)
  gate.secure = (make) => (components) => {
    const inner = make(components)
    const secureOutbound: ConnectionEncrypter['secureOutbound'] = async (...args) => {
      const secured = await inner.secureOutbound(...args)
      // The start of a frame that never ends.
      for (let nth = 0; nth < 3_000; nth++) secured.connection.send(Uint8Array.of(nth === 0 ? 0xff : 0x7f))
      await until('the listener has closed it', () => secured.connection.status !== 'open')
      return secured
    }
    return { ...inner, secureOutbound }
  }
  const [near, far] = [await startHost({ key, gate }), await startHost()]
  using decrypt = vi.spyOn(noiseCrypto, 'chaCha20Poly1305Decrypt')
  await near.dial(addressesOf(far), soon()).catch(() => undefined)
  expect(decrypt.mock.calls.length).toBeGreaterThan(200)
  expect(decrypt.mock.calls.length).toBeLessThan(300)
})
