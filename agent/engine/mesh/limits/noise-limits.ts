/**
 * Bounds what a peer can make Noise do before its connection is open. Until then, its input does not wait for a turn (strangers-time.ts), and is
 * charged only afterwards (admission/newcomers.ts).
 */
import { type ICryptoInterface, noise } from '@chainsafe/libp2p-noise'
import type {
  ConnectionEncrypter,
  Libp2pEvents,
  MessageStream,
  SecureConnectionOptions,
  TypedEventTarget,
} from '@libp2p/interface'
import { noiseCrypto } from '../transports/noise-cipher.ts'

/** A key, a signature and the names of a few muxers. Ours takes 140 bytes. */
const PAYLOAD_BYTES_MAX = 1_024
/** The hello takes a few, and a peer that finishes it first may then open some streams. This many cost about as much as the handshake. */
const EARLY_MESSAGES_MAX = 256
/** Per connection. Empty messages cost time but count against no byte limit, and no known implementation sends them. */
const EMPTY_MESSAGES_MAX = 64

type Components = Parameters<ReturnType<typeof noise>>[0] & { events: TypedEventTarget<Libp2pEvents> }
type Session = { decrypt(...sealed: unknown[]): { byteLength: number } }
type Options = SecureConnectionOptions & { raw: MessageStream }
/** Private in its type (17.x). The options come last. */
type Handshakes = Record<(typeof HANDSHAKES)[number], (...args: unknown[]) => Promise<Session>>
const HANDSHAKES = ['performHandshakeInitiator', 'performHandshakeResponder'] as const

/** For libp2p's `connectionEncrypters`. */
export function limitedNoise(components: Components): ConnectionEncrypter {
  const inner = noise({ crypto: { ...noiseCrypto, chaCha20Poly1305Decrypt } })(components)
  const open = new WeakSet<MessageStream>()
  components.events.addEventListener('connection:open', ({ detail }) => {
    open.add((detail as unknown as { maConn: MessageStream }).maConn)
  })
  // Messages that follow the handshake at once are decrypted before secureInbound resolves.
  const handshakes = inner as unknown as Handshakes
  for (const name of HANDSHAKES) {
    const perform = handshakes[name].bind(inner)
    handshakes[name] = async (...args) => {
      const { raw } = args.at(-1) as Options
      return counted(await perform(...args), () => open.has(raw))
    }
  }
  return {
    protocol: inner.protocol,
    secureInbound: (raw, options) => inner.secureInbound(raw, { ...options, raw } as Options),
    secureOutbound: (raw, options) => inner.secureOutbound(raw, { ...options, raw } as Options),
  }
}

/** Only handshake messages have associated data. */
function chaCha20Poly1305Decrypt(...args: Parameters<ICryptoInterface['chaCha20Poly1305Decrypt']>) {
  const [sealed, , ad] = args
  if (ad.byteLength > 0 && sealed.byteLength > PAYLOAD_BYTES_MAX) throw new RangeError('the handshake is too long')
  return noiseCrypto.chaCha20Poly1305Decrypt(...args)
}

function counted(session: Session, isOpen: () => boolean): Session {
  let [messages, emptyMessages] = [0, 0]
  const decrypt: Session['decrypt'] = (sealed) => {
    if (++messages === EARLY_MESSAGES_MAX && !isOpen()) throw new RangeError('too many messages before the hello ended')
    const opened = session.decrypt(sealed)
    if (opened.byteLength === 0 && ++emptyMessages > EMPTY_MESSAGES_MAX) throw new RangeError('too many empty messages')
    return opened
  }
  return { ...session, decrypt }
}
