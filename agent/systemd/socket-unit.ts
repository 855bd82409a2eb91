/**
 * Generates the systemd socket units that hold the agent's loopback ports. Clients trust whatever answers there, and any user could bind them first,
 * so systemd holds them from early boot, even while the agent is restarting or has failed. held-sockets.ts takes them over.
 *
 * As with any socket unit, a connection starts a stopped service. `systemctl stop undernet.socket` stops both and releases the ports.
 *
 * A unit that cannot bind one address releases all of them, so those on ::1 have a unit of their own, which starts and stops with the first.
 */

import { SERVICE_CONFIG } from '../config/paths.ts'
import { KEYS } from '../keys.ts'
import { IPV6_SOCKET_UNIT, SERVICE_NAME } from './unit.ts'

const [HTTP, PROXY, DNS] = ['http', 'proxy', 'dns'].map((key) => String(KEYS.get(key)?.byDefault({}, '/')))

/** Where `localhost` leads first: see ipv6-loopback.ts. */
const onIpv6 = (address = '') => address.replace('127.0.0.1', '[::1]')

/** Lists the default ports. The generator overrides them with the configured ones. */
export function socketUnit(): string {
  return `# Holds the loopback ports of the undernet agent, so that no other user can answer there.
# The ports are configured in ${SERVICE_CONFIG}. To stop the agent: systemctl stop ${SERVICE_NAME}.socket
[Unit]
Description=undernet agent: its loopback ports
Wants=${IPV6_SOCKET_UNIT}
StartLimitIntervalSec=0

[Socket]
ListenStream=${HTTP}
ListenStream=${PROXY}
ListenStream=${DNS}
ListenDatagram=${DNS}
# With a limit, systemd would release the ports after too many starts of the agent.
TriggerLimitIntervalSec=0

[Install]
WantedBy=sockets.target
`
}

export function ipv6SocketUnit(): string {
  return `[Unit]
Description=undernet agent: its loopback ports on ::1
PartOf=${SERVICE_NAME}.socket
StartLimitIntervalSec=0

[Socket]
ListenStream=${onIpv6(HTTP)}
ListenStream=${onIpv6(PROXY)}
Service=${SERVICE_NAME}.service
# ::1 may be switched off.
FreeBind=yes
TriggerLimitIntervalSec=0
`
}

/** A generator (systemd.generator(7)), a script that makes the socket units hold the ports that agent.toml names. */
export function portsGenerator(): string {
  return String.raw`#!/bin/sh
# systemd runs this at boot and at each daemon-reload, to give the agent's socket units the ports configured in ${SERVICE_CONFIG}.
config=${SERVICE_CONFIG}
grep -Eqs '^[[:space:]]*(http|proxy|dns)[[:space:]]*=' $config || exit 0

# hold SETTING KEY DEFAULT
hold() {
  address=$(sed -n "s/^[[:space:]]*$2[[:space:]]*=[[:space:]]*[\"']\([^\"']*\).*/\1/p" $config | sed s/localhost/127.0.0.1/)
  [ -n "$address" ] || address=$3
  [ "$address" = off ] || echo "$1=$address"
  [ "$2" = dns ] || echo "$1=$address" | sed -n 's/=127\.0\.0\.1:/=[::1]:/p'
}

all=$(
  hold ListenStream http ${HTTP}
  hold ListenStream proxy ${PROXY}
  hold ListenStream dns ${DNS}
  hold ListenDatagram dns ${DNS}
)

# write UNIT GREP_OPTIONS
write() {
  mkdir -p "$1.d"
  { echo '[Socket]'; echo ListenStream=; echo "$all" | grep "$2" '=[::1]:' || true; } >"$1.d/ports.conf"
}
write "$1/${SERVICE_NAME}.socket" -vF
write "$1/${IPV6_SOCKET_UNIT}" -F
`
}
