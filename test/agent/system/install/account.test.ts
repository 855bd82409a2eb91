/** What uninstalling does to an account, in namespaces with their own /etc, /var and processes. */
import { execFileSync } from 'node:child_process'
import { describe, expect, it } from 'vitest'
import { END_ACCOUNT } from '../../../../agent/system/install/account.ts'
import { needs } from '../../../support/needs.ts'

const SCRIPT = `set -e
mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /var
mkdir /run/upper /run/work; mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
mkdir -p /var/spool/cron/crontabs /var/spool/cron/atjobs /var/lib/systemd/linger /var/elsewhere; cd /var
for user in intruder:41001 bystander:41002 tenant:500500; do
  name=\${user%:*} id=\${user#*:}
  echo "$name:x:$id:$id::/:/bin/false" >>/etc/passwd; echo "$name:!:20000::::::" >>/etc/shadow
  touch spool/cron/crontabs/$name spool/cron/atjobs/a$id lib/systemd/linger/$name; chown $id spool/cron/atjobs/a$id
done
echo intruder:500000:65536 >/etc/subuid
touch elsewhere/intruder; ln -s /var/elsewhere spool/cron/atjobs/link; chown -h 41001 spool/cron/atjobs/link
start() { name=$1 id=$2; shift 2; "$@" setpriv --reuid $id bash -c "exec -a $name sleep 60" >/dev/null 2>&1 & }
start job-own 41001; start job-subordinate 565535; start job-beyond 565536; start job-bystander 41002; start job-tenant 500500
start job-sandboxed 41001 unshare --pid --fork; start job-container 41001; start job-pretender 41001
start job-in-sudo 0 sh -c 'printf 41001 >/proc/self/loginuid; exec "$@"' sh
until [ "$(pgrep -cf ^job-)" = 9 ]; do sleep 0.05; done
cgroup() { echo "0::$2" >/run/$1; mount --bind /run/$1 /proc/$(pgrep -f ^$1)/cgroup; }
cgroup job-container /system.slice/docker-1.scope; cgroup job-pretender /user.slice/user@41001.service/system.slice/docker-1.scope
${END_ACCOUNT}
end_account intruder; end_account missing
{ find . ! -type d; uniq /run/undernet-ended-ids; pgrep -af ^job- | cut -d' ' -f2; grep -E '^(intruder|bystander):' /etc/shadow | cut -d: -f1,8; } | LC_ALL=C sort`

describe('ending an account', () => {
  it('ends a process that keeps changing its pid', needs('mounts', 'systemd'), () => {
    const script = `${SCRIPT.slice(0, SCRIPT.indexOf('start() {'))}
      mkfifo -m 666 /run/held
      setpriv --reuid 41001 perl -e 'print "ready\\n"; STDOUT->flush; fork and exit while 1' >/run/held &
      exec 3</run/held; read -r _ <&3
      ${END_ACCOUNT}
      end_account intruder; timeout 10 cat <&3; echo ended`
    const namespaces = ['--mount', '--pid', '--fork', '--kill-child', '--mount-proc']
    expect(execFileSync('unshare', [...namespaces, 'sh'], { input: script, encoding: 'utf8' })).toBe('ended\n')
  })

  it('ends its processes even if the disk is too full to lock it, and fails', needs('mounts', 'systemd'), () => {
    const script = `${SCRIPT.slice(0, SCRIPT.indexOf('start job-own'))}
      start job-own 41001; until pgrep -f ^job-own >/dev/null; do sleep 0.05; done
      mount -o remount,ro /etc
      ${END_ACCOUNT}
      end_account intruder 2>/dev/null || echo failed
      pgrep -f ^job-own || ls lib/systemd/linger`
    const namespaces = ['--mount', '--pid', '--fork', '--kill-child', '--mount-proc']
    const output = execFileSync('unshare', [...namespaces, 'sh'], { input: script, encoding: 'utf8' })
    expect(output).toBe('failed\nbystander\ntenant\n')
  })

  it('locks it and ends its jobs and processes, but no others, and follows no link', needs('mounts', 'systemd'), () => {
    const namespaces = ['--mount', '--pid', '--fork', '--kill-child', '--mount-proc']
    const left = execFileSync('unshare', [...namespaces, 'sh'], { input: SCRIPT, encoding: 'utf8', timeout: 20_000 })
    expect(left.trim().split('\n')).toEqual([
      './elsewhere/intruder',
      './lib/systemd/linger/bystander',
      './lib/systemd/linger/tenant',
      './spool/cron/atjobs/a41002',
      './spool/cron/atjobs/a500500',
      './spool/cron/crontabs/bystander',
      './spool/cron/crontabs/tenant',
      'bystander:',
      'ended:41001:1',
      'ended:500000:65536',
      'intruder:1',
      'job-beyond',
      'job-bystander',
      'job-container',
      'job-tenant',
    ])
  })
})
