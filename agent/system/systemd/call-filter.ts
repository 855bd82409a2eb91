/**
 * Closes gaps in the service's sandbox with a seccomp filter, which cannot be removed. The agent needs none of these, but an intruder could use them:
 *
 * - O_TMPFILE, to create a setuid file for another account to run outside the sandbox. systemd's RestrictSUIDSGID checks the mode only with O_CREAT.
 * - A file system's ioctls and extended attributes, to encrypt, seal or fill its state in ways that no restore can undo.
 * - Protocols such as SCTP, to make systemd wait for a socket that root cannot reset.
 * - Locks and leases that belong to a descriptor. Sent to another program, they outlive the intruder and block a restore.
 *
 * Known gap: if the kernel refuses the filter, the service starts without it, and logs `sandbox.filter_failed`.
 */

import { constants } from 'node:os'
import { AF, requireLibc } from '../../linux/libc.ts'
import { IPPROTO } from '../../linux/sockets/kernel-sockets.ts'
import { assemble, type Instruction, JUMP, OP } from '../../linux/sockets/socket-filter.ts'

/** System call numbers. The unit allows no other ABI, and no openat2. `opens` has the index of each call's flags. */
const CALLS: Partial<
  Record<
    NodeJS.Architecture,
    {
      seccomp: number
      ioctl: number
      fcntl: number
      socket: number
      socketpair: number
      setxattrs: number[]
      opens: [call: number, flags: number][]
    }
  >
> = {
  x64: {
    seccomp: 317,
    ioctl: 16,
    fcntl: 72,
    socket: 41,
    socketpair: 53,
    setxattrs: [188, 189, 190, 463],
    opens: [
      [2, 1],
      [257, 2],
    ],
  },
  arm64: {
    seccomp: 277,
    ioctl: 29,
    fcntl: 25,
    socket: 198,
    socketpair: 199,
    setxattrs: [5, 6, 7, 463],
    opens: [[56, 2]],
  },
}
const O_TMPFILE_BIT = 0o20000000
/** The second byte of a request names its subsystem. Terminals' requests include those for any descriptor, such as FIONBIO. */
const IOCTL_TYPE = { mask: 0xff00, terminal: 0x5400, socket: 0x8900 }
/** The rest of a socket's type are flags. */
const SOCK_TYPE = { mask: 0xf, stream: 1, datagram: 2 }
const LASTING_LOCKS = { F_OFD_SETLK: 37, F_OFD_SETLKW: 38, F_SETLEASE: 1024, F_SETDELEG: 1040 }
const SET_MODE_FILTER = 1
const ALL_THREADS = 1
/** Offsets in seccomp_data. Arguments take eight bytes, the low ones first. */
const DATA = { call: 0, arguments: 16 }
const ALLOW: Instruction = [OP.return, 0, 0, 0x7fff_0000]
/** As from a file system that lacks the feature, which libraries expect. */
const REFUSE: Instruction = [OP.return, 0, 0, 0x0005_0000 | constants.errno.EOPNOTSUPP]

/** Applies to all threads and later children. Does nothing outside a sandbox. @throws if the kernel refuses the filter */
export async function addCallFilter(): Promise<void> {
  const calls = CALLS[process.arch]
  if (calls === undefined) throw new Error(`no filter for ${process.arch}`)
  const checks = calls.opens.flatMap(([call, flags]): Instruction[] => [
    [OP.loadWord, 0, 0, DATA.call],
    [JUMP.ifEqual, 0, 3, call],
    [OP.loadWord, 0, 0, DATA.arguments + 8 * flags],
    [JUMP.ifAnyBit, 0, 1, O_TMPFILE_BIT],
    REFUSE,
  ])
  checks.push(
    [OP.loadWord, 0, 0, DATA.call],
    ...refuseIf(calls.setxattrs),
    [JUMP.ifEqual, 0, 5, calls.ioctl],
    [OP.loadWord, 0, 0, DATA.arguments + 8],
    [OP.and, 0, 0, IOCTL_TYPE.mask],
    [JUMP.ifEqual, 2, 0, IOCTL_TYPE.terminal],
    [JUMP.ifEqual, 1, 0, IOCTL_TYPE.socket],
    REFUSE,
    ...onlyTcpAndUdp(calls.socket),
    ...onlyLocalPairs(calls.socketpair),
    ...noLastingLocks(calls.fcntl),
  )
  const libc = requireLibc()
  if (libc.seccomp(calls.seccomp, SET_MODE_FILTER, ALL_THREADS, assemble([...checks, ALLOW])) === 0) return
  // Without NoNewPrivileges, there is no sandbox to complete.
  if (libc.errno() !== constants.errno.EACCES) throw new Error(`seccomp: ${libc.errorCode()}`)
}

function refuseIf(values: number[]): Instruction[] {
  return values.flatMap((value): Instruction[] => [[JUMP.ifEqual, 0, 1, value], REFUSE])
}

/** systemd's RestrictAddressFamilies checks only `socket`. */
function onlyLocalPairs(pairCall: number): Instruction[] {
  return [
    [OP.loadWord, 0, 0, DATA.call],
    [JUMP.ifEqual, 0, 3, pairCall],
    [OP.loadWord, 0, 0, DATA.arguments],
    [JUMP.ifEqual, 1, 0, AF.unix],
    REFUSE,
  ]
}

function noLastingLocks(fcntlCall: number): Instruction[] {
  const commands: Instruction[] = [[OP.loadWord, 0, 0, DATA.arguments + 8], ...refuseIf(Object.values(LASTING_LOCKS))]
  return [[OP.loadWord, 0, 0, DATA.call], [JUMP.ifEqual, 0, commands.length, fcntlCall], ...commands]
}

function onlyTcpAndUdp(socketCall: number): Instruction[] {
  const refuseUnless = (...values: number[]): Instruction[] => [
    ...values.map((value, nth): Instruction => [JUMP.ifEqual, values.length - nth, 0, value]),
    REFUSE,
  ]
  const ofInternet: Instruction[] = [
    [OP.loadWord, 0, 0, DATA.arguments + 8],
    [OP.and, 0, 0, SOCK_TYPE.mask],
    ...refuseUnless(SOCK_TYPE.stream, SOCK_TYPE.datagram),
    [OP.loadWord, 0, 0, DATA.arguments + 16],
    ...refuseUnless(0, IPPROTO.tcp, IPPROTO.udp),
  ]
  return [
    [OP.loadWord, 0, 0, DATA.call],
    [JUMP.ifEqual, 0, 3 + ofInternet.length, socketCall],
    [OP.loadWord, 0, 0, DATA.arguments],
    [JUMP.ifEqual, 1, 0, AF.inet],
    [JUMP.ifEqual, 0, ofInternet.length, AF.inet6],
    ...ofInternet,
  ]
}
