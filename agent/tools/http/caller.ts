/**
 * Identifies the user behind a loopback connection from the kernel's socket table (Linux), and decides whether that user may make changes. The same
 * users are authorized as on the agent's Unix socket.
 *
 * A caller that cannot be identified with certainty has no rights. The kernel reports uid 0 for a socket that its process has closed, and the port of
 * a closed connection may already belong to another user.
 *
 * Known gap: the kernel records only who created a socket, so a program that got one from root, as under inetd, can
 * reconnect it as root.
 */

import { readFileSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import type { Socket } from 'node:net'
import { reasonOf } from '../../base/error.ts'
import { isStillConnected } from '../../base/node-internals.ts'
import { findGroup, findUser, userName } from '../../linux/account-files.ts'
import { containerUids } from '../../linux/run-user.ts'
import { addressInTable } from '../../linux/sockets/bound-sockets.ts'
import { listSockets } from '../../linux/sockets/kernel-sockets.ts'
import { CONNECTED_STATES, ownerOfClient } from '../../linux/sockets/socket-owner.ts'

/** /proc/self stays readable even if the rest of /proc is hidden. */
const TABLES = ['/proc/self/net/tcp', '/proc/self/net/tcp6']
/**
 * Captures both endpoints and the uid of a connected socket (ESTABLISHED, FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT, LAST_ACK, CLOSING) that has an inode,
 * meaning that a process still holds it open. The table may have tens of thousands of other lines.
 */
const LINE_PATTERN = /: ([0-9A-F]+:[0-9A-F]{4} [0-9A-F]+:[0-9A-F]{4}) 0[14589B] \S+ \S+ \S+ +(\d+) +\d+ (?!0 )/g
/** The prefix of an IPv4-mapped IPv6 address. */
const MAPPED_PATTERN = /\b0{16}FFFF0000(?=[0-9A-F]{8}:)/g

const EPHEMERAL_PORTS = '/proc/sys/net/ipv4/ip_local_port_range'
const OVERFLOW_UID = { path: '/proc/sys/kernel/overflowuid', usual: '65534' }
/** The length of the one range in `uid_map` if all users are mapped. */
const ALL_UIDS = '4294967295'
const LOOPBACK_PATTERN = /^(?:(?:::ffff:)?127\.|::1$)/

const UNKNOWN_USER =
  'the agent cannot tell which user is asking: connect without a proxy in between, and stay connected until the response arrives'

export type CallerRules = {
  /** The user that the agent runs as. */
  uid: number
  /** Members of this group are authorized too. Undefined if only its owner may use the Unix socket. */
  gid: number | undefined
}

/** The rules for this process. `isShared` means that its group may use the Unix socket. */
export function ownRules(isShared: boolean): CallerRules {
  return { uid: process.getuid?.() ?? -1, gid: isShared ? process.getgid?.() : undefined }
}

/** Whether the user may control the agent. */
export function hasRights(user: number, { uid, gid }: CallerRules): boolean {
  return user === uid || user === 0 || (gid !== undefined && isMember(user, gid))
}

/** Why the calling user may not make changes, and how to fix that. Undefined if the user is authorized. */
export async function callerFault(socket: Socket, { uid, gid }: CallerRules): Promise<string | undefined> {
  const caller = await userOf(socket)
  if (caller === undefined || (caller === 0 && !isEphemeral(socket.remotePort))) return UNKNOWN_USER
  if (standsForOthers(caller))
    return `in the agent's user namespace, uid ${caller} stands for every user outside it: run the agent and its clients as a user with another uid there`
  if (hasRights(caller, { uid, gid })) return undefined
  const user = userName(caller)
  const owner = uid === 0 ? '' : ` or as ${userName(uid)}`
  const group = gid === undefined ? undefined : findGroup(gid)?.name
  const isListed = findUser(caller) !== undefined
  const how = isListed ? `: sudo usermod -aG ${group} ${user}` : ', which counts only for users in /etc/passwd'
  const joining = group ? `, or give the user full control through the agent's group${how}` : ''
  return `user ${user} has no rights on this agent: run this as root${owner}${joining}`
}

/**
 * Why a connection must not be served at all; undefined for an ordinary local user. Every server that acts with this node's grants asks this.
 *
 * Podman's user fetches whatever a member's registry or Containerfile points it to, so it is not a local user. On other addresses than loopback, it
 * carries the traffic of containers, which may use what is open to the LAN.
 *
 * A client that has hung up may have been Podman's user, so it is refused too. `mayHangUp` is for ports that carry any protocol, where sending and
 * closing at once is ordinary use. services/browser/checked-reader.ts still refuses its HTTP there.
 */
export async function containerFault(socket: Socket, { mayHangUp = false } = {}): Promise<string | undefined> {
  // A closed socket has no address.
  if (socket.localAddress !== undefined && !LOOPBACK_PATTERN.test(socket.localAddress)) return undefined
  try {
    const ranges = containerUids()
    if (ranges.length === 0) return undefined
    const caller = await userOf(socket)
    if (caller === undefined) return mayHangUp ? undefined : UNKNOWN_USER
    if (!ranges.some(([first, last]) => caller >= first && caller <= last)) return undefined
    return 'Podman and its containers may not use the agent’s local ports: give an app its services with `agent run --use`'
  } catch (error) {
    return `the agent cannot tell which user is asking: ${reasonOf(error)}`
  }
}

/** Cached per connection, since all its requests come from the same user. */
const known = new WeakMap<Socket, Promise<number | undefined>>()

function userOf(socket: Socket): Promise<number | undefined> {
  const user = known.get(socket) ?? lookUp(socket)
  known.set(socket, user)
  return user
}

/** The user who holds the other end open. */
async function lookUp(socket: Socket): Promise<number | undefined> {
  const user = (await ownerOfClient(socket)) ?? (await connectedUsers()).get(endsOf(socket))
  // While our end exists, no other user can have connected from that port, so check it after reading the table.
  return isStillConnected(socket) ? user : undefined
}

let reading: Promise<unknown> = Promise.resolve()
let nextRead: Promise<Map<string, number>> | undefined

/**
 * The uid that owns each open connection on this machine, keyed by endsOf(). Any user can make the table long, so callers share reads, but
 * never one that began before they asked.
 */
export function connectedUsers(): Promise<Map<string, number>> {
  nextRead ??= reading.then(() => {
    nextRead = undefined
    return readUsers()
  })
  reading = nextRead
  return nextRead
}

async function readUsers(): Promise<Map<string, number>> {
  const users = new Map<string, number>()
  for (const path of TABLES) {
    // Missing on systems other than Linux, or without IPv6.
    const table = await readFile(path, 'latin1').catch(() => '')
    for (const [, ends = '', user] of table.matchAll(LINE_PATTERN))
      users.set(ends.replace(MAPPED_PATTERN, ''), Number(user))
  }
  return users
}

/** The ends and the owner of each open connection to a port. Two can have the same ends: see twin-sockets.ts. */
export function clientsOf(toPort: number): [ends: string, user: number][] {
  return (listSockets('tcp', { toPort }) ?? [])
    .filter(({ state, inode }) => CONNECTED_STATES.includes(state) && inode !== '0')
    .map(({ address, port, to, uid }) => [
      `${address}:${portInTable(port)} ${to}:${portInTable(toPort)}`.replace(MAPPED_PATTERN, ''),
      uid,
    ])
}

/** Both ends of an accepted connection, the client's first. */
export function endsOf({ remoteAddress, remotePort, localAddress, localPort }: Socket): string {
  return `${endOf(remoteAddress, remotePort)} ${endOf(localAddress, localPort)}`
}

function endOf(address = '', port = 0): string {
  return `${addressInTable(address.replace(/^::ffff:/, ''))}:${portInTable(port)}`
}

function portInTable(port: number): string {
  return port.toString(16).toUpperCase().padStart(4, '0')
}

/**
 * systemd's listeners count as root's, and older kernels let the service that inherits one turn it into a client. It keeps its port then, unlike
 * root's own clients. True if the range is hidden, as in the service's sandbox.
 */
function isEphemeral(port = 0): boolean {
  const [first = 0, last = 0] = readOr(EPHEMERAL_PORTS, '0 65535').trim().split(/\s+/).map(Number)
  return port >= first && port <= last
}

/** Whether this is the uid that the kernel reports for all users that the agent's user namespace does not map. */
function standsForOthers(uid: number): boolean {
  if (uid !== Number(readOr(OVERFLOW_UID.path, OVERFLOW_UID.usual))) return false
  // Missing on a kernel without user namespaces.
  return !readOr('/proc/self/uid_map', ALL_UIDS).trim().endsWith(ALL_UIDS)
}

function readOr(path: string, otherwise: string): string {
  try {
    return readFileSync(path, 'utf8')
  } catch {
    return otherwise
  }
}

/** Reads local files only, so users from a directory service are refused. */
function isMember(uid: number, gid: number): boolean {
  const user = findUser(uid)
  return user !== undefined && (user.gid === gid || findGroup(gid)?.members.includes(user.name) === true)
}
