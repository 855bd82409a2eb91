/**
 * Saves one round trip per dial. libp2p normally proposes Noise by multistream-select and waits for the reply. Noise is
 * our only option, so this dialler starts the handshake at once and verifies the reply when it arrives. The bytes on
 * the wire are unchanged, and any listener that reads in order is compatible (go-libp2p and rust-libp2p call this lazy
 * negotiation).
 *
 * libp2p needs two hooks. The protector, which sees a raw connection first, feeds the expected reply to our
 * multistream-select. The encrypter strips the real reply before Noise sees it.
 */
import type {
  ConnectionEncrypter,
  ConnectionProtector,
  MessageStream,
  SecureConnectionOptions,
} from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'
import { encodeFrame } from '../../../../protocols/frame.ts'
import { WORD_BYTES_MAX } from '../patches/negotiation.ts'
import { Prelude } from './prelude.ts'

/** What the listener answers, and what the dialler proposed. */
const WORDS = ['/multistream/1.0.0\n', '/noise\n'].map((word) => Buffer.from(word))

type MakeEncrypter<Components> = (components: Components) => ConnectionEncrypter

/** Returns the wrapped Noise encrypter and its matching protector. */
export function eager<Components>(makeNoise: MakeEncrypter<Components>): {
  connectionEncrypter: MakeEncrypter<Components>
  connectionProtector: () => ConnectionProtector
} {
  /** Connections whose answer has not been read. */
  const presumed = new WeakSet<MessageStream>()
  const protect = async (raw: MessageStream) => {
    if (raw.direction === 'outbound') {
      raw.unshift(Buffer.concat(WORDS.map(encodeFrame)))
      presumed.add(raw)
    }
    return raw
  }
  return {
    connectionProtector: () => ({ protect }),
    connectionEncrypter: (components) => {
      const noise = makeNoise(components)
      return {
        protocol: noise.protocol,
        secureInbound: (raw: MessageStream, options?: SecureConnectionOptions) => noise.secureInbound(raw, options),
        secureOutbound: (raw: MessageStream, options?: SecureConnectionOptions) => {
          if (presumed.delete(raw)) void takeAnswer(raw, options?.signal)
          return noise.secureOutbound(raw, options)
        },
      }
    },
  }
}

/**
 * Consumes the listener's reply in the background and passes on what follows. An unexpected reply aborts the
 * connection.
 */
async function takeAnswer(raw: MessageStream, signal: AbortSignal = NEVER): Promise<void> {
  const prelude = new Prelude(raw)
  try {
    for (const expected of WORDS) {
      const word = await prelude.read(signal, WORD_BYTES_MAX)
      if (Buffer.compare(word, expected) !== 0) throw new WireError('refused', 'the peer does not speak Noise')
    }
    prelude.release()
  } catch (error) {
    raw.abort(error instanceof Error ? error : new Error(String(error)))
    prelude.release()
  }
}

const NEVER = new AbortController().signal
