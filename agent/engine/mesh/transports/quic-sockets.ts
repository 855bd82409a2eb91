/** The UDP sockets of QUIC's native code, which does not reveal them. Nothing else in the agent probes a path's MTU, so that identifies them. */
import { readdirSync } from 'node:fs'
import { SOCK, SOL_SOCKET } from '../../../linux/libc.ts'
import { describeSockets, IPPROTO, optionOf, setOption } from '../../../linux/sockets/kernel-sockets.ts'

const SO_TYPE = 3
export const UDP_GRO = 104
/** Level and name of IP_MTU_DISCOVER and IPV6_MTU_DISCOVER. */
const MTU_OPTIONS = [
  [0, 10],
  [41, 23],
] as const
const PMTUDISC_PROBE = 3

export function quicSockets(): number[] {
  const isQuic = (fd: number) =>
    optionOf(fd, SOL_SOCKET, SO_TYPE) === SOCK.datagram &&
    MTU_OPTIONS.some(([level, name]) => optionOf(fd, level, name) === PMTUDISC_PROBE)
  return process.platform === 'linux' ? readdirSync('/proc/self/fd').map(Number).filter(isQuic) : []
}

/** Of those that are bound to 0.0.0.0. */
export function wildcardPorts(): number[] {
  return (describeSockets(quicSockets()) ?? []).flatMap(({ address, port }) => (address === '00000000' ? port : []))
}

/** Call for each new socket. Datagrams that the kernel has joined share one buffer, so a byte behind a gap would keep 64 KB of uncounted junk. */
export function disableReceiveOffload(): void {
  for (const fd of quicSockets()) setOption(fd, IPPROTO.udp, UDP_GRO, 0)
}
