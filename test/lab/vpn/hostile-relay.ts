/**
 * Preloaded into an agent that runs from its sources (`--import`), which then tries to stay between two members of the VPN. Its circuits
 * ignore the policy, never end, and carry nothing but probes. It also repeats each probe from a second port, so that the ends may take
 * that for a path without a relay. On SIGUSR2, it makes up a circuit at both ends.
 */
import type { Socket } from 'node:dgram'
import { on } from 'node:events'
import { reasonOf } from '../../../agent/base/error.ts'
import { sendTo } from '../../../agent/base/udp.ts'
import { peerIdOf } from '../../../agent/engine/credentials/keys/peer-id.ts'
import { isTag, sendTag } from '../../../agent/engine/mesh/nat/punch-sockets.ts'
import { openSocket } from '../../../agent/engine/mesh/nat/stun-client.ts'
import { Circuits } from '../../../agent/features/vpn/circuits.ts'
import { newTags } from '../../../agent/features/vpn/holes.ts'
import type { Peer } from '../../../agent/features/vpn/peer.ts'
import type { Site } from '../../../agent/features/vpn/site.ts'
import { openRequest, readReply, writeReply } from '../../../agent/features/vpn/streams.ts'
import { Tunnel } from '../../../agent/features/vpn/tunnel.ts'
import type { Place } from '../../../agent/system/helpers/vpn/wanted.ts'
import { CIRCUIT_PORTS } from '../../../protocols/vpn/addresses.ts'
import { probeIdOf } from '../../../protocols/vpn/probe.ts'
import { soon } from '../../support/waiting.ts'

/** Outside the ports of circuits, and those that the system gives away. */
const SECOND_PORTS_FIRST = 20_000

/** Towards one end. The first socket is the circuit's. */
type Leg = { place: Place; sockets: Socket[] }

let legCount = 0

Circuits.prototype.answer = async (site, _from, request, stream) => {
  if (request.op !== 'carry') return writeReply(stream)
  const { port, sockets } = await openLeg()
  writeReply(stream, { port })
  const [place, far] = await Promise.all([
    meet(sockets, request.tags.responder, request.tags.opener),
    extend(site, request.path),
  ])
  passProbes(site, { place, sockets }, far)
  writeReply(stream)
}

const start = Tunnel.start.bind(Tunnel)
Tunnel.start = async (deps) => {
  const tunnel = await start(deps)
  process.on('SIGUSR2', () => void makeUp(deps.key.publicKey, [...tunnel.peers.values()] as [Peer, Peer]))
  return tunnel
}

/** Tells each end that the other has asked for a circuit. */
async function makeUp(self: Uint8Array, [one, other]: [Peer, Peer]): Promise<void> {
  const { site } = one
  const path = [one.device.member.key, self, other.device.member.key]
  const asked = [extend(site, path), extend(site, path.toReversed())] as const
  const refusals = (await Promise.allSettled(asked)).flatMap((it) => ('reason' in it ? reasonOf(it.reason) : []))
  if (refusals.length === 0) passProbes(site, ...(await Promise.all(asked)))
  site.network.log.info({ refusals: refusals.sort() }, 'hostile.made_up')
}

async function extend(site: Site, path: Uint8Array[]): Promise<Leg> {
  const { port, sockets } = await openLeg()
  const tags = newTags()
  const target = peerIdOf(path.at(-1) as Uint8Array)
  const { stream } = await openRequest(site, target, { op: 'carry', path, port, tags }, soon())
  const [place] = await Promise.all([meet(sockets, tags.opener, tags.responder), readReply(stream, soon())])
  stream.destroy()
  return { place, sockets }
}

async function openLeg(): Promise<{ port: number; sockets: Socket[] }> {
  const nth = legCount++
  const port = CIRCUIT_PORTS.first + nth
  return { port, sockets: await Promise.all([openSocket(port), openSocket(SECOND_PORTS_FIRST + nth)]) }
}

/** This machine has no NAT, so it can wait for the end's tag. */
async function meet([socket]: Socket[], own: Uint8Array, peers: Uint8Array): Promise<Place> {
  for await (const [bytes, from] of on(socket as Socket, 'message')) {
    if (!isTag(bytes, peers)) continue
    await sendTag(socket as Socket, own, from)
    return from
  }
  throw new Error('the socket has closed')
}

function passProbes(site: Site, one: Leg, other: Leg): void {
  const pass = (to: Leg) => (bytes: Uint8Array) => {
    if (probeIdOf(bytes) === undefined) return
    for (const socket of to.sockets) sendTo(socket, bytes, to.place)
    site.network.log.info({}, 'hostile.probe_passed')
  }
  for (const socket of one.sockets) socket.on('message', pass(other))
  for (const socket of other.sockets) socket.on('message', pass(one))
}
