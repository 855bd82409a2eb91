/**
 * Patches of @chainsafe/libp2p-noise. The wire format is unchanged.
 *
 * - The library accepts any number of messages of any size before a connection is open. Until then, input does not wait
 *   for the strangers' time (limits/strangers-time.ts), so it is bounded here.
 * - The library copies each ciphertext into an output buffer that is never used.
 */
import { type ICryptoInterface, noise } from '@chainsafe/libp2p-noise'
import type {
  ConnectionEncrypter,
  Libp2pEvents,
  MessageStream,
  SecureConnectionOptions,
  TypedEventTarget,
} from '@libp2p/interface'
import { privateMembers } from '../../../base/private-members.ts'
import { noiseCrypto } from '../transports/noise-cipher.ts'
import { transportOf } from './connection.ts'
import { patchTcpConnection } from './tcp.ts'

const LIBRARY = '@chainsafe/libp2p-noise'
/** A key, a signature and the names of a few muxers. Ours takes 140 bytes. */
const PAYLOAD_BYTES_MAX = 1_024
/** The hello takes a few, and the peer may then open some streams. This many cost as much as the handshake. */
const EARLY_MESSAGES_MAX = 256
/** Per connection. Empty messages cost time but count against no byte limit, and no implementation sends them. */
const EMPTY_MESSAGES_MAX = 64

type Components = Parameters<ReturnType<typeof noise>>[0] & { events: TypedEventTarget<Libp2pEvents> }
type Options = SecureConnectionOptions & { transport: MessageStream }
type Session = { decrypt(...sealed: unknown[]): { byteLength: number } }
/** The options come last. */
type Handshake = (...args: unknown[]) => Promise<Session>
type Encrypter = { performHandshakeInitiator: Handshake; performHandshakeResponder: Handshake }
/** The library's EncryptedMessageStream. */
type Channel = { handshake: Session; decrypt(sealed: unknown): unknown }

export function checkNoiseChannel(sample: MessageStream): void {
  privateMembers<Channel>(LIBRARY, sample, { handshake: 'object', decrypt: 'function' })
}

/** For libp2p's `connectionEncrypters`. Also patches each TCP connection, once its handshake has succeeded. */
export function patchedNoise(components: Components): ConnectionEncrypter {
  const inner = noise({ crypto: { ...noiseCrypto, chaCha20Poly1305Decrypt } })(components)
  const open = new WeakSet<MessageStream>()
  components.events.addEventListener('connection:open', ({ detail }) => open.add(transportOf(detail)))
  const handshakes = privateMembers<Encrypter>(LIBRARY, inner, {
    performHandshakeInitiator: 'function',
    performHandshakeResponder: 'function',
  })
  // Messages that follow the handshake at once are decrypted before secureInbound resolves.
  for (const name of ['performHandshakeInitiator', 'performHandshakeResponder'] as const) {
    const perform = handshakes[name].bind(inner)
    handshakes[name] = async (...args) => {
      const { transport } = args.at(-1) as Options
      return limitMessages(await perform(...args), () => open.has(transport))
    }
  }
  const secure =
    (method: 'secureInbound' | 'secureOutbound') =>
    async (transport: MessageStream, options?: SecureConnectionOptions) => {
      const secured = await inner[method](transport, { ...options, transport } as Options)
      decryptWithoutCopy(secured.connection)
      patchTcpConnection(transport)
      return secured
    }
  return { protocol: inner.protocol, secureInbound: secure('secureInbound'), secureOutbound: secure('secureOutbound') }
}

/** Only handshake messages have associated data. */
function chaCha20Poly1305Decrypt(...args: Parameters<ICryptoInterface['chaCha20Poly1305Decrypt']>) {
  const [sealed, , ad] = args
  if (ad.byteLength > 0 && sealed.byteLength > PAYLOAD_BYTES_MAX) throw new RangeError('the handshake is too long')
  return noiseCrypto.chaCha20Poly1305Decrypt(...args)
}

function limitMessages(session: Session, isOpen: () => boolean): Session {
  let [messages, emptyMessages] = [0, 0]
  const decrypt: Session['decrypt'] = (sealed) => {
    if (++messages === EARLY_MESSAGES_MAX && !isOpen()) throw new RangeError('too many messages before the hello ended')
    const opened = session.decrypt(sealed)
    if (opened.byteLength === 0 && ++emptyMessages > EMPTY_MESSAGES_MAX) throw new RangeError('too many empty messages')
    return opened
  }
  return { ...session, decrypt }
}

function decryptWithoutCopy(stream: MessageStream): void {
  const channel = stream as unknown as Channel
  channel.decrypt = (sealed) => channel.handshake.decrypt(sealed)
}
