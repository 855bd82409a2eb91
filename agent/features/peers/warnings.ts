/** Warnings and checks about peers: none connected, all relayed, clock skew and version differences. */

import type { BootstrapView } from '../../engine/mesh/peering/bootstraps.ts'
import type { Check, Warning } from '../../tools/api/schemas.ts'
import { count } from '../../tools/cli/measures.ts'
import type { PeerView } from './schemas.ts'

/** Having no peers is normal this soon after the start. */
const ALONE_SECONDS_MIN = 15
/** The shortest lease is 60 s. With more skew than this, records expire too early or too late. */
const CLOCK_MS_MAX = 30_000
/** Until then a direct path may still be found. */
const SETTLED_SECONDS = 120

export type Condition = {
  uptimeSeconds: number
  peerCount: number
  /** Another machine that proved that it has this node's key. */
  copyAddress?: string | undefined
  /** Whether this node is in a closed network. */
  hasNetwork: boolean
  mdns: boolean
  /** Whether this node takes part in the open network. */
  open: boolean
  bootstraps: readonly BootstrapView[]
  /** Median over peers; undefined until measured. */
  clockOffsetMs: number | undefined
}

export function peerWarnings(condition: Condition): Warning[] {
  const all = [copyWarning(condition), peersWarning(condition), clockWarning(condition)]
  return all.filter((one) => one !== undefined)
}

function copyWarning({ copyAddress }: Condition): Warning | undefined {
  if (copyAddress === undefined) return undefined
  return {
    code: 'key.copied',
    message: `another machine has this node's key, according to an announcement from ${copyAddress}: peers accept only one of the two`,
    next: "If one is a copy of the other's disk, give the copy a new key: `sudo agent uninstall --purge` deletes its identity and content; then install and join again.",
  }
}

function peersWarning({
  uptimeSeconds,
  peerCount,
  hasNetwork,
  mdns,
  open,
  bootstraps,
}: Condition): Warning | undefined {
  const lost = bootstraps.filter(({ state }) => state === 'unreachable' || state === 'wrong-peer')
  if (peerCount === 0 && uptimeSeconds >= ALONE_SECONDS_MIN && lost.length === 0) {
    if (!hasNetwork) {
      return {
        code: 'peers.none',
        message: 'this machine is not in a network yet',
        next: 'Create a network with `agent network create home`, or join one with `agent join` and a token from `agent invite` on one of its members.',
      }
    }
    if (!open) {
      return {
        code: 'peers.none',
        message: "no peers: no member of this node's networks is reachable",
        next: 'The open network is off, so only members can connect. Check that their agents are running, join a network with `agent join`, or invite others with `agent invite`.',
      }
    }
    const ways = mdns ? 'On another network, start' : 'With mDNS off, start'
    return {
      code: 'peers.none',
      message: 'no peers: this node is not connected to any other',
      next: `If you have other machines, check that they are on, and run \`agent doctor\` there. Otherwise start an agent on another machine of this LAN, and allow TCP 7477 through its firewall. ${ways} with --bootstrap and an address that \`agent status\` shows there.`,
    }
  }
  const [first] = lost
  if (first === undefined) return undefined
  return {
    code: 'bootstrap.unreachable',
    message: `${first.address} cannot be reached${first.reason ? `: ${first.reason}` : ''}${lost.length > 1 ? ` (and ${lost.length - 1} more)` : ''}`,
    next: 'Check that an agent is running there and that its port is open. The address must be one that `agent status` shows on that machine. This node keeps trying.',
  }
}

function clockWarning({ clockOffsetMs }: Condition): Warning | undefined {
  if (clockOffsetMs === undefined || Math.abs(clockOffsetMs) < CLOCK_MS_MAX) return undefined
  const seconds = Math.round(Math.abs(clockOffsetMs) / 1_000)
  return {
    code: 'clock.off',
    message: `the system clock is ${seconds} s ${clockOffsetMs > 0 ? 'behind' : 'ahead of'} the peers' clocks`,
    next: 'Set the clock, preferably with NTP (`timedatectl set-ntp true`): otherwise records expire at the wrong time.',
  }
}

export type Examined = {
  uptimeSeconds: number
  peers: readonly Pick<PeerView, 'path' | 'direction'>[]
  version: string
  /** As the other nodes report them. */
  versions: readonly string[]
}

export function peerChecks(examined: Examined): Check[] {
  return [peersCheck(examined), pathsCheck(examined), ...versionChecks(examined)].filter((one) => one !== undefined)
}

/** Having no peers is a separate warning. */
function peersCheck({ peers }: Examined): Check {
  const inbound = peers.filter(({ direction }) => direction === 'in').length
  const dialled = peers.length === 0 ? '' : `, ${inbound} of them incoming`
  return { id: 'peers', name: 'peers', state: 'ok', message: `${peers.length} connected${dialled}` }
}

function pathsCheck({ peers, uptimeSeconds }: Examined): Check | undefined {
  const isRelayed = peers.length > 0 && peers.every(({ path }) => path === 'relay')
  if (!isRelayed || uptimeSeconds < SETTLED_SECONDS) return undefined
  return {
    id: 'nat.relayed',
    name: 'nat',
    state: 'warning',
    message: 'all peers are reached through relays: no direct connection could be established',
    next: "Run `agent netcheck` to find out why. Allow TCP and UDP 7477 through this machine's firewall and router.",
  }
}

/** Releases of the same minor version are fully compatible. Across minor versions, new features are unavailable. */
function versionChecks({ version, versions }: Examined): Check[] {
  const own = minorOf(version)
  const others = versions.map(minorOf).filter((other) => other !== undefined)
  if (own === undefined) return []
  const newer = others.filter((other) => other > own).length
  const older = others.filter((other) => other < own).length
  const check = (id: string, message: string, next: string): Check => ({
    id,
    name: 'versions',
    state: 'warning',
    message,
    next,
  })
  return [
    ...(newer === 0
      ? []
      : [
          check(
            'versions.behind',
            `${count(newer, 'node runs', 'nodes run')} a newer agent than this one, ${version}`,
            'Update the agent on this machine.',
          ),
        ]),
    ...(older === 0
      ? []
      : [
          check(
            'versions.others-behind',
            `${count(older, 'node runs', 'nodes run')} an older agent than this one, ${version}: new features do not work with them`,
            'Update the agent on those machines; `agent doctor` reports it there too.',
          ),
        ]),
  ]
}

/** A number that sorts in version order. */
function minorOf(version: string): number | undefined {
  const [, major, minor] = /^(\d{1,6})\.(\d{1,6})\./.exec(version) ?? []
  return major === undefined ? undefined : Number(major) * 1_000_000 + Number(minor)
}
