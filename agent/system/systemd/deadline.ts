/**
 * Limits how long root waits for a unit, in `agent install`, `agent uninstall` and the package's scripts.
 *
 * systemd's own timeouts are not enough: a service that may notify it can extend them forever (EXTEND_TIMEOUT_USEC), and no setting forbids that.
 */
import { JOB_SECONDS_MAX, SERVICE_NAME } from './unit.ts'

/** Beyond the agent's TimeoutStopSec, so systemd would have killed an honest one by then. */
const AGENT_STOP_SECONDS_MAX = 20
/** A user's service manager has two minutes for its containers, and two for itself. */
const STOP_SECONDS_MAX = 240
/** Less than systemctl's own timeout. A service can make systemd hang, so no answer does not mean that it has stopped. */
const QUERY_SECONDS_MAX = 10
const CHECKS_PER_SECOND = 2
/** Generators write a few dozen files. */
const RELOAD_INODES_MIN = 500
/** The exit status of timeout(1). */
export const TIMED_OUT = 124

/**
 * A shell function. `with_deadline COMMAND... SERVICE` runs the command, and kills the service if it takes too long to stop, also if it began to stop
 * by itself. A service that is starting is never killed, since it may be migrating its database: root only stops waiting.
 */
export const WITH_DEADLINE = `# A compromised service can extend systemd's timeouts forever. The last argument names the service.
with_deadline() {
  for service; do :; done
  checks_max=${STOP_SECONDS_MAX * CHECKS_PER_SECOND}
  [ "$service" != ${SERVICE_NAME}.service ] || checks_max=${AGENT_STOP_SECONDS_MAX * CHECKS_PER_SECOND}
  timeout ${JOB_SECONDS_MAX} "$@" &
  job=$!
  checks=0
  end=$(($(cut -d. -f1 /proc/uptime) + ${JOB_SECONDS_MAX}))
  while :; do
    [ "$(cut -d. -f1 /proc/uptime)" -le $end ] || return ${TIMED_OUT}
    activity=$(timeout ${QUERY_SECONDS_MAX} systemctl is-active "$service" 2>/dev/null) || [ $? != ${TIMED_OUT} ] || activity=deactivating
    if [ "$activity" = deactivating ]; then
      checks=$((checks + 1))
      [ $checks -le $checks_max ] || timeout ${QUERY_SECONDS_MAX} systemctl kill --signal=KILL "$service" 2>/dev/null || true
    else
      checks=0
      kill -0 $job 2>/dev/null || break
    fi
    sleep ${1 / CHECKS_PER_SECOND}
  done
  wait $job
}`

/** A shell function, which needs `with_deadline`. If a reload fails, the old units stay in force, with their old sandboxes. */
export const RELOAD_SYSTEMD = `# systemd refuses to reload while /run is nearly full. An intruder's files there go when the agent restarts.
reload_systemd() {
  reload_if_room 2>/dev/null && return
  with_deadline systemctl try-restart ${SERVICE_NAME}.service >/dev/null 2>&1 || true
  reload_if_room
}

# systemd counts only bytes. Without inodes it reloads, and loses all generated units.
reload_if_room() {
  if [ "$(stat -f -c %c /run)" != 0 ] && [ "$(stat -f -c %d /run)" -lt ${RELOAD_INODES_MIN} ]; then
    echo "/run has too few free inodes for systemd to reload." >&2
    return 1
  fi
  systemctl daemon-reload
}`
