/**
 * Detects within two seconds that this machine's addresses or default route changed (another Wi-Fi, a VPN, a cable), or that it woke from sleep.
 * Connections die silently in these cases, and timers continue as if no time had passed, so their owners must be notified.
 *
 * It polls instead of using netlink, which takes twenty lines instead of a native module and costs 0.2 ms per second.
 */

import { readFileSync } from 'node:fs'
import { networkInterfaces } from 'node:os'
import type { Log } from '../../../base/log.ts'
import { every } from '../../../base/loop.ts'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { gatewayIn } from './gateway.ts'

const LOOK_MS = 500
/** A poll this late means that the process was suspended, or that the clock was set, which also affects leases. */
const SLEPT_MS_MIN = 8_000
/** Addresses change one by one, so report once they are stable for one poll, or after this many polls. */
const UNSETTLED_MAX = 6
/** Default routes of IPv6, whose next hop is a router: the rest comes and goes with addresses. */
const ROUTES_V6 = '/proc/self/net/ipv6_route'
const ROUTES_V4 = '/proc/self/net/route'
const ROUTES_CHARS_MAX = 256 * 1024
const ANYWHERE_V6 = /^0{32} 00 \S+ \S+ (?!0{32})(\S{32})/gm

export type Change = 'moved' | 'woke'

export type NetworkChangeOptions = {
  onChange: (change: Change) => void
  log: Log
  /** The snapshot compared between polls. */
  surroundings?: () => string
  now?: () => number
  monotonic?: () => number
}

/** Polls until the result is disposed. */
export function watchNetwork(options: NetworkChangeOptions): Disposable {
  const { onChange, log, surroundings = here, now = Date.now, monotonic = () => performance.now() } = options
  let told = surroundings()
  let last = told
  let unsettled = 0
  let [wallMs, lookMs] = [now(), monotonic()]
  return every(LOOK_MS, () => {
    const [wall, look] = [now(), monotonic()]
    // Sleep stops only the monotonic clock; a stopped process is late by both clocks.
    const lateMs = Math.max(wall - wallMs, look - lookMs) - LOOK_MS
    ;[wallMs, lookMs] = [wall, look]
    let seen = last
    try {
      seen = surroundings()
    } catch (error) {
      // For example, no file descriptor is free.
      log.info({ err: error }, 'network.check_failed')
    }
    const isSettled = seen === last || ++unsettled >= UNSETTLED_MAX
    last = seen
    if (seen !== told && isSettled) {
      log.info({ routes: seen.split('\n').at(-1) }, 'network.changed')
      ;[told, unsettled] = [seen, 0]
      onChange('moved')
    } else if (lateMs >= SLEPT_MS_MIN) {
      log.info({ seconds: Math.round(lateMs / 1_000) }, 'machine.woke')
      onChange('woke')
    }
  })
}

/** All addresses but those of loopback and the VPN, and the default routes. */
function here(): string {
  const all = Object.entries(networkInterfaces()).flatMap(([name, addresses]) =>
    (name === VPN_DEVICE ? [] : (addresses ?? []))
      .filter(({ internal }) => !internal)
      .map(({ address }) => `${name} ${address}`),
  )
  const gateways = [...read(ROUTES_V6).matchAll(ANYWHERE_V6)].map(([, gateway]) => gateway)
  return `${all.toSorted().join('\n')}\n${[gatewayIn(read(ROUTES_V4)), ...gateways.toSorted((a = '', b = '') => a.localeCompare(b))].join(' ')}`
}

/** Whether the kernel has a default IPv6 route. */
export function hasDefaultRoute6(): boolean {
  return read(ROUTES_V6).search(ANYWHERE_V6) >= 0
}

function read(path: string): string {
  try {
    return readFileSync(path, 'utf8').slice(0, ROUTES_CHARS_MAX)
  } catch {
    // Not Linux: rely on addresses alone.
    return ''
  }
}
