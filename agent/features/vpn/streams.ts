/** Requests and replies on `/undernet/vpn/1`. */
import { encodeCbor } from '../../../protocols/cbor.ts'
import {
  decodeVpnReply,
  MESSAGE_BYTES_MAX,
  VPN_PROTOCOL,
  type VpnReply,
  type VpnRequest,
} from '../../../protocols/vpn/exchange.ts'
import { AgentError } from '../../base/error.ts'
import { TunnelStream } from '../../engine/tunnels/tunnel-stream.ts'
import type { Site } from './site.ts'

/** Resolves after the first reply. The caller ends the stream. */
export async function openRequest(site: Site, peerId: string, request: VpnRequest, signal: AbortSignal) {
  const stream = new TunnelStream(await site.network.scope.openStream(peerId, VPN_PROTOCOL, signal))
  try {
    stream.writeFrame(encodeCbor(request))
    return { stream, reply: await readReply(stream, signal) }
  } catch (error) {
    stream.destroy(error as Error)
    throw error
  }
}

/** @throws {AgentError} `failed` for a refusal */
export async function readReply(stream: TunnelStream, signal: AbortSignal): Promise<VpnReply> {
  const reply = decodeVpnReply(await stream.readFrame(MESSAGE_BYTES_MAX, signal))
  if (reply.error !== undefined) throw new AgentError('failed', `the peer refused: ${reply.error}`)
  return reply
}

export function writeReply(stream: TunnelStream, reply: VpnReply = {}): void {
  stream.writeFrame(encodeCbor(reply))
}
