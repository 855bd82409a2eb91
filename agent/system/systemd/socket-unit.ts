/**
 * Generates the systemd socket units that hold the agent's loopback ports and its TCP forwards. Clients trust whatever answers there, and any user could bind them first,
 * so systemd holds them from early boot, even while the agent is restarting or has failed. held-sockets.ts takes them over.
 *
 * As with any socket unit, a connection starts a stopped service. `systemctl stop undernet.socket` stops both and releases the ports, so we
 * advise a mask instead (STOP_SERVICE), which keeps them held.
 *
 * A unit that cannot bind one address releases all of them, so each address has its own. undernet.socket and undernet-ipv6.socket hold the first
 * port, normally that of HTTP. The others are instances such as undernet-tcp@127.0.0.1:7479.socket, which start and stop with undernet.socket.
 * An instance outlives its line in the configuration until it is stopped or restarted. A plain unit would lose its socket then, yet count as active for good.
 *
 * The agent's own TCP ports also need a guard (exclusive-ports.ts): undernet-guard.socket for the first, and instances such as
 * undernet-guard@0.0.0.0:7479.socket for the others. The agent refuses connections there. Forwards have none, because it would keep names and other
 * programs from their port at every address.
 *
 * The units are ordinary files, and the generator only adjusts them. systemd deletes its output at every reload, and a user who has filled /run
 * keeps it from writing that again: a unit that was generated would then lose its port.
 *
 * An address that has left the configuration stays held while another program's settings name it (client-marks.ts). The agent refuses connections there.
 *
 * Known gap: a user who can fill /run can make systemd release ports at its next reload, and a compromised agent can
 * shut these sockets down.
 */
import { DEFAULT_ADDRESSES } from '../../base/loopback-names.ts'

import { RUNTIME_MASK, SERVICE_CONFIG, STOP_SERVICE, UNIT_FILE } from '../../tools/config/paths.ts'
import { MARK, MARKED_FILES } from './client-marks.ts'
import { IPV6_SOCKET_UNIT, RESOLVER_UNIT, SERVICE_NAME } from './unit.ts'

const { http: HTTP, proxy: PROXY, dns: DNS } = DEFAULT_ADDRESSES

/** Matches all units that hold a port, in `systemctl` commands. */
export const SOCKET_UNITS = `${SERVICE_NAME}*.socket`

/** Stands in for the agent while that is masked. */
const MASKED_UNIT = `${SERVICE_NAME}-masked.service`
const REFUSE_SCRIPT = `${SERVICE_NAME}-refuse.pl`
/** Not FlushPending: an intruder can leave a socket in a state in which reading it blocks, and that would freeze systemd. */
const REFUSE_CLIENTS = `use Socket qw(MSG_ERRQUEUE);
alarm 1;
for my $fd (3 .. 2 + $ENV{LISTEN_FDS}) {
  open my $socket, '+<&=', $fd or next;
  1 while accept my $client, $socket;
  for my $flags (MSG_ERRQUEUE, 0) { 1 while defined recv $socket, my $byte, 1, $flags }
}
`

const GUARD_UNIT = `${SERVICE_NAME}-guard.socket`
/** Only root can share a port with root. */
const GUARD_SETTINGS = 'BindToDevice=lo\nReusePort=yes\n'

/** Where `localhost` leads first: see ipv6-loopback.ts. */
const onIpv6 = (address = '') => address.replace('127.0.0.1', '[::1]')

/** The unit files by name, in installation order. They have the default addresses, which the generator overrides with the configured ones. */
export function socketUnits(): Record<string, string> {
  return {
    [`${SERVICE_NAME}-tcp@.socket`]: templateUnit('ListenStream'),
    [`${SERVICE_NAME}-udp@.socket`]: templateUnit('ListenDatagram'),
    [`${SERVICE_NAME}-guard@.socket`]: templateUnit('ListenStream') + GUARD_SETTINGS,
    [GUARD_UNIT]: guardUnit(),
    [IPV6_SOCKET_UNIT]: ipv6SocketUnit(),
    [`${SERVICE_NAME}.socket`]: socketUnit(),
  }
}

function socketUnit(): string {
  return `# Holds the loopback ports of the undernet agent, so that no other user can answer there.
# The ports are configured in ${SERVICE_CONFIG}. To stop the agent and keep them held: ${STOP_SERVICE}
[Unit]
Description=undernet agent: its loopback ports
Wants=${IPV6_SOCKET_UNIT} ${GUARD_UNIT}
StartLimitIntervalSec=0

[Socket]
ListenStream=${HTTP}
# Shared with ${GUARD_UNIT}. Only root can join.
ReusePort=yes
# With a limit, systemd would release the ports after too many starts of the agent.
TriggerLimitIntervalSec=0

[Install]
WantedBy=sockets.target
`
}

function ipv6SocketUnit(): string {
  return `[Unit]
Description=undernet agent: its HTTP port on ::1
PartOf=${SERVICE_NAME}.socket
StartLimitIntervalSec=0

[Socket]
ListenStream=${onIpv6(HTTP)}
Service=${SERVICE_NAME}.service
# ::1 may be switched off.
FreeBind=yes
TriggerLimitIntervalSec=0
`
}

/** A generator (systemd.generator(7)), a script that makes the socket units hold the ports that agent.toml and the agent's clients name. */
export function portsGenerator(): string {
  return String.raw`#!/bin/sh
# systemd runs this at boot and at each daemon-reload, to give the agent's socket units the ports configured in ${SERVICE_CONFIG}.
set -f
config=${SERVICE_CONFIG}
units=$1
early=$2

# words KEY: the words of a value, which may span lines.
words() {
  [ -r $config ] || return 0
  # Keys and addresses are ASCII, so this drops only byte order marks and the zeros of UTF-16.
  tr -d '\000\200-\377' <$config |
    sed -nE "s/#.*//; /^[[:space:]]*([a-z_]+|[\"'][a-z_]+[\"'])[[:space:]]*=/h; G; /\n[[:space:]]*[\"']?$1[\"']?[[:space:]]*=/P" |
    tr -s "\"',[:space:]" '\n'
}

# Keeps the numeric addresses with a fixed port.
numeric() {
  sed -E 's/^[0-9]+$/127.0.0.1:&/; s/^localhost:/127.0.0.1:/' | grep -Ex '([0-9]+(\.[0-9]+){3}|\[[0-9A-Fa-f:.]+\]):[1-9][0-9]{0,4}'
}

# address KEY DEFAULT
address() {
  value=$(words "$1")
  [ -n "$value" ] || value=$2
  echo "$value" | numeric
}

# Adds ::1, where localhost leads first.
both() { sed -E 'p; s/^(127\.0\.0\.1|0\.0\.0\.0):/[::1]:/' | uniq; }

me=$(id -u)
# is_private UID GID MODE
is_private() {
  [ "$1" = 0 ] || [ "$1" = "$me" ] || return
  case $3 in ?????-??-? | d????????t) ;; ????????-?) [ "$2" = "$1" ] && [ "$1" != 0 ] ;; *) false ;; esac
}

# is_roots PATH: whether only root can change all that is on the way there, through links too.
is_roots() {
  [ "$1" = / ] || is_roots "$(dirname "$1")" || return
  [ -h "$1" ] || { is_private $(stat -c '%u %g %A' "$1" 2>&1); return; }
  [ -e "$1" ] && is_private "$(stat -c %u "$1")" 0 lrwxr-xr-x || return
  case $(readlink "$1") in
    /*) is_roots "$(readlink "$1")" ;;
    *) is_roots "$(dirname "$1")/$(readlink "$1")" ;;
  esac
}

# marks PATTERN...: the marked lines. Another user's file could name any port or be a pipe that blocks, and their directory could hold any number.
marks() {
  for pattern; do
    is_roots "$(echo "$pattern" | sed 's,/[*].*,,')" || continue
    set +f
    for file in $pattern; do
      set -f
      is_roots "$file" && [ -f "$file" ] && grep -ahs '^${MARK}' "$file"
    done
  done
}

http=$(address http ${HTTP})
dns=$(address dns ${DNS})
# Former HTTP addresses that other programs still use. They come first, because a reload releases an address that moves to another unit.
former=$(marks ${Object.values(MARKED_FILES).flat().join(' ')} | sed 's/.* //' | numeric | grep -vxF "$http")
web=$(echo "$former"; echo "$http"; address proxy ${PROXY})
streams=$(
  echo "$web" | both
  echo "$dns"
  words forwards | grep -v '[?&]proto=udp' | sed -nE 's/^[^=?]+=([^?]+).*/\1/p' | numeric | both
)
first=$(echo "$streams" | grep . | head -n 1)
second=$(echo "$first" | both | sed -n 2p)

# guards ADDRESS...: the guards' addresses. Ports below 1024 need none.
guards() { printf '%s\n' "$@" | sed -nE '/:(.{1,3}|10[01].|102[0-3])$/d; s/^127\.0\.0\.1:/0.0.0.0:/p'; }
own_guards=$(guards $web $dns)

# override UNIT ADDRESS. A unit without an address is invalid and would fail a restart of the others, so it gets an unused one and is skipped.
override() {
  mkdir -p "$units/$1.d"
  skipped=
  [ -n "$2" ] || skipped='[Unit]\nConditionPathExists=!/\n'
  printf "$skipped"'[Socket]\nListenStream=\nListenStream=%s\n' "$(echo "$2" | grep . || echo "/run/$1")" >"$units/$1.d/ports.conf"
}
override ${SERVICE_NAME}.socket "$first"
override ${IPV6_SOCKET_UNIT} "$second"
first_guard=$(guards $first | grep -xF "$own_guards")
override ${GUARD_UNIT} "$first_guard"

# hold PROTOCOL ADDRESS
hold() {
  instance=$(echo "$2" | sed 's/\[/\\x5b/; s/]/\\x5d/')
  for wants in "$units/${SERVICE_NAME}.socket.wants" "$units/${SERVICE_NAME}.service.wants"; do
    mkdir -p "$wants"
    ln -sf "../${SERVICE_NAME}-$1@.socket" "$wants/${SERVICE_NAME}-$1@$instance.socket"
  done
}
for one in $streams; do
  [ "$one" = "$first" ] || [ "$one" = "$second" ] || hold tcp "$one"
done
[ -z "$dns" ] || hold udp "$dns"
# To a firewall, that socket is root's, and the agent could send from it to any address.
case $dns in 127.* | '[::1]':*)
  mkdir -p "$units/${SERVICE_NAME}-udp@.socket.d"
  printf '[Socket]\nIPAddressDeny=any\nIPAddressAllow=localhost\n' >"$units/${SERVICE_NAME}-udp@.socket.d/loopback.conf"
esac
for one in $own_guards; do
  [ "$one" != "$first_guard" ] || continue
  hold guard "$one"
  shared=$units/${SERVICE_NAME}-tcp@127.0.0.1:$(echo "$one" | cut -d: -f2).socket.d
  mkdir -p "$shared"
  printf '[Socket]\nReusePort=yes\n' >"$shared/guard.conf"
done

masks() { [ -e "$1" ] && [ ! -s "$1" ]; }
masks ${UNIT_FILE} || masks ${RUNTIME_MASK} || exit 0
# The unit that 'agent install' writes outranks a runtime mask, but not this one.
[ ! -s ${UNIT_FILE} ] || ln -sf /dev/null "$early/${SERVICE_NAME}.service"

# A socket unit whose service is masked fails and releases its port, so it gets another service, which answers nobody.
cat >"$units/${MASKED_UNIT}" <<END
${maskedUnit()}END
cat >"$units/${REFUSE_SCRIPT}" <<'END'
${REFUSE_CLIENTS}END
for unit in ${SERVICE_NAME}.socket ${IPV6_SOCKET_UNIT} ${GUARD_UNIT} ${SERVICE_NAME}-tcp@.socket ${SERVICE_NAME}-udp@.socket ${SERVICE_NAME}-guard@.socket ${RESOLVER_UNIT}; do
  mkdir -p "$units/$unit.d"
  printf '[Socket]\nService=${MASKED_UNIT}\n' >"$units/$unit.d/masked.conf"
done
# The socket units of an agent that was masked while running accept nothing until they have seen their new service exit.
mkdir -p "$units/${SERVICE_NAME}.service.d"
printf '[Unit]\nOnSuccess=${MASKED_UNIT}\nOnFailure=${MASKED_UNIT}\n' >"$units/${SERVICE_NAME}.service.d/masked.conf"
`
}

/** Whether one of the units is active and lists a TCP address, by the output of `systemctl show --property=ActiveState,Listen`. */
export function listsAddress(shown: string, address: string): boolean {
  const units = shown.split('\n\n').map((unit) => unit.split('\n'))
  return units.some((lines) => lines.includes('ActiveState=active') && lines.includes(`Listen=${address} (Stream)`))
}

function guardUnit(): string {
  return `[Unit]
Description=undernet agent: its HTTP port at other loopback addresses
PartOf=${SERVICE_NAME}.socket
After=${SERVICE_NAME}.socket
StartLimitIntervalSec=0

[Socket]
ListenStream=${HTTP?.replace('127.0.0.1', '0.0.0.0')}
${GUARD_SETTINGS}Service=${SERVICE_NAME}.service
TriggerLimitIntervalSec=0
`
}

function templateUnit(setting: 'ListenStream' | 'ListenDatagram'): string {
  return `[Unit]
Description=undernet agent: its port %I
PartOf=${SERVICE_NAME}.socket
# In a restart, an address can move between the two.
After=${SERVICE_NAME}.socket ${IPV6_SOCKET_UNIT} ${GUARD_UNIT}
# A restart releases an address that is no longer configured.
ConditionPathIsSymbolicLink=/run/systemd/generator/${SERVICE_NAME}.socket.wants/%n
StartLimitIntervalSec=0

[Socket]
${setting}=%I
Service=${SERVICE_NAME}.service
# The machine may get the address later.
FreeBind=yes
TriggerLimitIntervalSec=0
`
}

/** For the generator, which fills in `$units`. Without Perl, clients wait until they give up. */
function maskedUnit(): string {
  return `[Unit]
Description=undernet agent: turn clients away while it is masked
StartLimitIntervalSec=0

[Service]
# Not DynamicUser: systemd would walk /dev/shm each time, and a deep tree there crashes it.
CapabilityBoundingSet=
NoNewPrivileges=yes
NonBlocking=yes
# Any user can start this, so at most once a second.
ExecStart=sh -c 'perl $units/${REFUSE_SCRIPT}; sleep 1'
`
}
