/**
 * Creates our accounts, and ends what an intruder can leave behind with one. `userdel` keeps crontabs and at jobs, and the next
 * installation would create the same name again, usually with the same uid.
 *
 * Keys for ssh, mail forwarding and user units are in the home, which only a purge deletes. The agent's own home is `/`, where it cannot write.
 *
 * Known gap: a process that keeps forking under a subordinate id can survive. Only a reboot certainly ends an intruder.
 */

import { lstatSync, readdirSync, readFileSync } from 'node:fs'
import { AgentError } from '../../base/error.ts'
import { type IdRange, idsIn, rangesIn } from '../../linux/account-files.ts'
import type { Command, Run } from './machine.ts'
import type { Manifest } from './manifest.ts'
import type { Root } from './root.ts'

/** A killed process is gone within a round or two, unless it waits for a disk. */
const ROUNDS_MAX = 100
/** Where the common implementations of cron and at keep their jobs. */
const SPOOLS = '/var/spool/cron /var/spool/at /var/spool/atjobs /var/spool/atd'
/** The ids of the accounts that were ended since boot, as in /etc/subuid. A process that survived may still have them, and no listing need show it. */
const ENDED_IDS = '/run/undernet-ended-ids'
/** Where engines that run as root put containers. No ordinary account can enter these cgroups. */
const CONTAINER_CGROUPS = 'machine.slice/|system.slice/(docker|nerdctl|cri-containerd|crio)-|docker/|kubepods|lxc[./]'

/**
 * Shell functions, shared with the package's scripts. `end_account NAME` leaves the account expired, without jobs and without processes.
 *
 * Another engine's container may use the same uid by chance, as PostgreSQL's image does with 999. It is known by its cgroup, and left alone.
 * Namespaces prove nothing: a setuid program such as Chromium's sandbox creates them for anyone.
 */
export const END_ACCOUNT = String.raw`# The live processes of the user $1 with the uid $2, and of its subordinate ids that no account has: those that are $3, which is own or spared.
processes_of() {
  ranges=$(grep -sE "^($1|$2):" /etc/subuid | cut -d: -f2,3 | tr ':\n' '  ')
  # A job can wait inside a setuid program such as sudo, where only its login uid gives it away. Any service can claim one, so it counts only with uid 0.
  {
    printf '%s\n' /proc/[0-9]*/loginuid | xargs grep -lsFx "$2" || true
    printf '%s\n' /proc/[0-9]*/status | xargs grep -asHE '^(State|Uid|Threads):'
  } | awk -v ranges="$2 1 $ranges" -v accounts=" $(cut -d: -f3 /etc/passwd | tr '\n' ' ')" '
    BEGIN { count = split(ranges, range, " ") }
    /loginuid$/ { split($1, path, "/"); logins[path[3]] = 1 }
    /State:/ { state = $2 }
    /Uid:/ { uid = $2 + 0 }
    /Threads:/ && (state != "Z" || $2 > 1) {
      split($1, path, "/")
      if (uid == 0 && path[3] in logins) uid = range[1] + 0
      if (uid != range[1] + 0 && index(accounts, " " uid " ")) next
      for (i = 1; i < count; i += 2) if (uid > 0 && uid >= range[i] && uid < range[i] + range[i + 1]) print path[3]
    }' | while read -r pid; do
    grep -qsE '^(0:|[0-9]+:name=systemd):/(${CONTAINER_CGROUPS})' "/proc/$pid/cgroup" && kind=spared || kind=own
    [ $kind != "$3" ] || echo "$pid"
  done
}

# A process that keeps forking is in no listing, but cannot escape a signal to all that the uid $2 may signal. That includes its user namespaces.
# One process drops the uid and signals: that user could trace a program that starts after the drop, and take root's descriptors and keys.
kill_all_of() {
  [ "$2" -gt 0 ] && [ -z "$(processes_of "$1" "$2" spared)" ] && perl -MPOSIX -e 1 2>/dev/null || return 0
  (cd / && timeout -s KILL 5 setsid -w perl -MPOSIX \
    -e 'POSIX::setuid($ARGV[0]); $< == $ARGV[0] && $> == $ARGV[0] or exit 1; kill 9, -1' "$2") </dev/null >/dev/null 2>&1
}

end_account() {
  uid=$(id -u "$1" 2>/dev/null) || return 0
  # From here on, cron, at, ssh and systemd start nothing for it. An intruder can make that fail by filling the disk, and is ended all the same.
  usermod --expiredate 1 "$1" >/dev/null && expiry=0 || expiry=$?
  # An intruder can fill /run, which must not keep it alive.
  (umask 022 && { printf 'ended:%s:1\n' "$uid" "$(id -g "$1")"; sed -nE "s/^($1|$uid):/ended:/p" /etc/subuid /etc/subgid; } >>${ENDED_IDS}) 2>/dev/null || true
  rounds=0
  until kill_all_of "$1" "$uid" && missed= || missed=unlisted; pids=$(processes_of "$1" "$uid" own); [ -z "$pids$missed" ]; do
    rounds=$((rounds + 1))
    if [ $rounds -gt ${ROUNDS_MAX} ]; then
      echo "these processes of $1 do not end:" $pids $missed >&2
      return 1
    fi
    kill -s KILL $pids 2>/dev/null || true
    sleep 0.1
  done
  rm -f "/var/lib/systemd/linger/$1"
  [ ! -d /run/systemd/system ] || systemctl stop "user-$uid.slice" || return
  for spool in ${SPOOLS}; do
    [ ! -d $spool ] || find $spool/ -ignore_readdir_race ! -type d \( -uid "$uid" -o -name "$1" \) -delete || return
  done
  return $expiry
}`

/** Left to itself, systemd-sysusers would choose a uid that a process without an account still has. */
export function createUserCommand(root: Root, sysusers: readonly string[]): Command {
  const id = freeSystemId([root.read('/etc/passwd'), root.read('/etc/group')].join('\n'), usedIds(root))
  return ['systemd-sysusers', '--inline', ...sysusers.map((line) => line.replace(' - ', ` ${id ?? '-'} `))]
}

/** The ids that accounts have, and that processes have or may have. A directory service may not list its accounts, so the owners of homes count too. */
export function usedIds(root: Root): IdRange[] {
  const textOf = (path: string) => root.read(path)?.toString('latin1') ?? ''
  const single = [...idsIn(textOf('/etc/passwd')), ...idsIn(textOf('/etc/group')), ...homeIds(root), ...liveIds()]
  return [...rangesIn(textOf(ENDED_IDS)), ...single.map((first) => ({ first, count: 1 }))]
}

function homeIds(root: Root): number[] {
  const names = root.stat('/home') === undefined ? [] : readdirSync(root.at('/home'))
  return names.flatMap((name) => {
    try {
      const { uid, gid } = lstatSync(root.at(`/home/${name}`))
      return [uid, gid]
    } catch {
      // A user's own mount refuses root.
      return []
    }
  })
}

function liveIds(): Set<number> {
  const ids = new Set<number>()
  for (const pid of readdirSync('/proc').filter((name) => /^\d+$/.test(name))) {
    try {
      // Not ^, which also matches after a carriage return in the process's name.
      const lines = readFileSync(`/proc/${pid}/status`, 'latin1').matchAll(/\n(?:Uid|Gid|Groups):\t(.*)/g)
      for (const [, listed = ''] of lines) for (const [id] of listed.matchAll(/\d+/g)) ids.add(Number(id))
    } catch {
      // It has ended.
    }
  }
  return ids
}

/** Does nothing in an image, or to a user that the installer did not create. @throws {AgentError} `failed` */
export async function endAccount(root: Root, run: Run, manifest: Manifest, name: string): Promise<void> {
  if (!root.isMachine || manifest.get(name)?.kind !== 'user') return
  const { status, output } = await run(['/bin/sh', '-c', `${END_ACCOUNT}\nend_account "$1"`, 'sh', name])
  if (status === 0) return
  throw new AgentError('failed', `cannot end the jobs and processes of the user ${name}:\n${output}`, {
    next: 'If a disk is full, free some space. Otherwise restart the machine. Then run the command again.',
  })
}
/** The ids of system users, which systemd-sysusers gives out from the top. */
const SYSTEM_IDS = { first: 100, last: 999 }

/** Given the text of /etc/passwd and /etc/group, the highest system id that is neither there nor `used`. */
export function freeSystemId(text: string, used: readonly IdRange[]): number | undefined {
  const taken = new Set(idsIn(text))
  const isUsed = (id: number) => used.some(({ first, count }) => id >= first && id < first + count)
  for (let id = SYSTEM_IDS.last; id >= SYSTEM_IDS.first; id--) if (!taken.has(id) && !isUsed(id)) return id
  return undefined
}
