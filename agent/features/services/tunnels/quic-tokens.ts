/**
 * Keeps QUIC tokens from UDP services that speak another protocol (RFC 9000, 21.5.2). A page's server can put any text into a token, and then point the
 * browser at a local port, where a service such as statsd would read that text. So a packet with a token waits until the service has answered in QUIC.
 *
 * Known gap: a server that moves an open connection to a local port (`preferred_address`) still chooses 20 bytes of a
 * datagram.
 */
import type { DatagramTunnel } from './dialer.ts'

/** Of a datagram with a client's Initial packet. */
const INITIAL_BYTES_MIN = 1_200
const LONG_HEADER = 0x80
const VERSION = { negotiation: 0, one: 1, two: 0x6b33_43cf, firstDraft: 0xff00_001d, lastDraft: 0xff00_0020 }
/** Both connection ids, each after its length. */
const PROBE_IDS = Buffer.from('\x08undernet\x08undernet')
/** A QUIC server answers this reserved version with the ones that it supports (RFC 9000, 6.3). */
const PROBE = Buffer.concat([Buffer.from('c01a1a1a1a', 'hex'), PROBE_IDS], INITIAL_BYTES_MIN)
/** After the flags and the version. */
const IDS_AT = 5
/** A client makes up its first destination id. These limits keep other protocols, such as RTP, from looking like QUIC. */
const ID_BYTES = { firstMin: 8, max: 20 }
/** A hello takes two packets. The client repeats any that are dropped, and does not know yet whether the path takes larger ones. */
const HELD_MAX = { count: 4, bytesEach: 1_500 }
const SERVERS_MAX = 1_024

/** The instances that have answered in QUIC. Not all servers answer the probe, but a client got its token from an earlier connection. */
const servers = new Set<string>()

export type Datagrams = Pick<DatagramTunnel, 'instance' | 'send' | 'close'>

/** Passes the tunnel's replies to `onReply`, and returns its checked sending side. */
export function holdQuicTokens(tunnel: DatagramTunnel, onReply: (bytes: Uint8Array) => void): Datagrams {
  const held: Uint8Array[] = []
  const { id } = tunnel.instance
  let speaksQuic = servers.has(id)
  tunnel.onDatagram((bytes) => {
    const version = versionOf(bytes)
    const answersProbe =
      version === VERSION.negotiation && PROBE_IDS.equals(bytes.subarray(IDS_AT, IDS_AT + PROBE_IDS.byteLength))
    if (!answersProbe) onReply(bytes)
    if (speaksQuic || (!answersProbe && initialTypeOf(version) === undefined)) return
    speaksQuic = true
    if (servers.size >= SERVERS_MAX) servers.clear()
    servers.add(id)
    for (const one of held.splice(0)) tunnel.send(one)
  })
  const send = (bytes: Uint8Array) => {
    if (speaksQuic || !hasToken(bytes)) return tunnel.send(bytes)
    if (held.length < HELD_MAX.count && bytes.byteLength <= HELD_MAX.bytesEach) held.push(bytes)
    tunnel.send(PROBE)
  }
  return { instance: tunnel.instance, send, close: () => tunnel.close() }
}

/** Whether the datagram starts with a packet of a handshake that a browser could be making. */
export function isQuicHandshake(bytes: Uint8Array): boolean {
  return initialTypeOf(versionOf(bytes)) !== undefined
}

function hasToken(bytes: Uint8Array): boolean {
  const at = (index: number) => bytes[index] ?? 0
  if (bytes.byteLength < INITIAL_BYTES_MIN || ((at(0) >> 4) & 3) !== initialTypeOf(versionOf(bytes))) return false
  const sourceIdAt = IDS_AT + 1 + at(IDS_AT)
  if (at(IDS_AT) < ID_BYTES.firstMin || Math.max(at(IDS_AT), at(sourceIdAt)) > ID_BYTES.max) return false
  return at(sourceIdAt + 1 + at(sourceIdAt)) !== 0
}

function versionOf(bytes: Uint8Array): number | undefined {
  if (bytes.byteLength < IDS_AT || ((bytes[0] ?? 0) & LONG_HEADER) === 0) return undefined
  return new DataView(bytes.buffer, bytes.byteOffset).getUint32(1)
}

/** The type of an Initial packet. Undefined for a version that no browser speaks. */
function initialTypeOf(version = VERSION.negotiation): number | undefined {
  if (version === VERSION.two) return 1
  return version === VERSION.one || (version >= VERSION.firstDraft && version <= VERSION.lastDraft) ? 0 : undefined
}
