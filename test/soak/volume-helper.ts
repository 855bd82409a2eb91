/**
 * `npm run soak -- volume-helper`: `agent install --volumes` on a machine that boots a real systemd, every kind of work under the helper's sandbox,
 * a shutdown with a volume in use, an app and a user's own Podman on a volume, and uninstalling.
 * Needs what install.ts needs.
 */
import assert from 'node:assert/strict'
import { chmodSync, mkdtempDisposableSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { VOLUMES_MOUNT_UNIT } from '../../agent/features/volumes/install/units.ts'
import { type Call, formatCall } from '../../agent/system/helpers/volumes/calls.ts'
import { IMAGE_BYTES_MIN } from '../../agent/system/helpers/volumes/disks.ts'
import { VOLUMES_SOCKET } from '../../agent/system/helpers/volumes/names.ts'
import { copyProgram, runningProgram } from '../../agent/system/install/program.ts'
import { Root } from '../../agent/system/install/root.ts'
import { bundle } from '../../nix/build.ts'
import { makeHosts } from '../lab/three-hosts.ts'
import { Machine } from '../machines/machine.ts'
import { machineRoot } from '../machines/root.ts'

const BROUGHT = ['/mnt/program/bin/node', '/mnt/program/dist/main.js']
const [A, B] = ['a'.repeat(32), 'b'.repeat(32)]
const NAME = '0123456789abcdef-1'
const FILES =
  'echo hello >f; chown 999:70 f; cp /bin/true t; chmod 6755 t; mkfifo p; mknod w c 0 0; mknod c c 10 237; mknod b b 7 0; mkdir -m 0 d; ln -s f l'
const LISTING = 'stat -c "%n %a %u %g %F %t:%T" *'
const print = (line: string) => process.stdout.write(`${line}\n`)

async function soak(machine: Machine): Promise<void> {
  const curl = (call: Call) =>
    `runuser -u undernet -- curl -sS --fail-with-body --unix-socket ${VOLUMES_SOCKET} 'http://helper${formatCall(call)}'`
  const shell = (script: string) => machine.does('bash', '-eo', 'pipefail', '-c', script)
  const ask = async (call: Call) => JSON.parse((await shell(curl(call))) || 'null')

  await shell('mv /usr/sbin/mkfs.btrfs /root')
  const refusal = await machine.run(...BROUGHT, 'install', '--volumes')
  assert.match(refusal.stderr, /apt install btrfs-progs.*volume_room/s)
  await shell('mv /root/mkfs.btrfs /usr/sbin')
  print(await machine.does(...BROUGHT, 'install', '--volumes', '/srv/volumes', '--no-dns'))
  assert.match(await machine.does('agent', 'install', '--volumes'), /Nothing to change/)
  assert.notEqual((await machine.run('sh', '-c', curl({ verb: 'room' }).replace('undernet', 'nobody'))).code, 0)

  await shell('useradd -u 1234 someone')
  for (const id of [A, B]) await ask({ verb: 'mount', id, sizeBytes: IMAGE_BYTES_MIN })
  await ask({ verb: 'checkOut', id: A, from: null })
  const onA = await ask({ verb: 'expose', id: A, uid: 0 })
  const listing = await shell(`cd ${onA}; ${FILES}; ${LISTING}`)
  await ask({ verb: 'snapshot', id: A, name: NAME, unlessSameAs: undefined })
  const transfer = { name: NAME, parent: undefined }
  await shell(
    `${curl({ verb: 'send', id: A, ...transfer })} | ${curl({ verb: 'receive', id: B, ...transfer })} --data-binary @-`,
  )
  await ask({ verb: 'mount', id: B, sizeBytes: 2 * IMAGE_BYTES_MIN })
  await ask({ verb: 'checkOut', id: B, from: NAME })
  const onB = await ask({ verb: 'expose', id: B, uid: 0 })
  assert.equal(await shell(`cd ${onB}; ${LISTING}`), listing)
  const mapped = await ask({ verb: 'expose', id: B, uid: 1234 })
  assert.equal(await shell(`runuser -u someone -- stat -c %u ${mapped}/t`), '1234')
  await shell(`cd ${onB}; mkdir n; btrfs subvolume create n/a; btrfs subvolume create n/a/b`)
  await ask({ verb: 'discard', id: B })
  await ask({ verb: 'prune', id: B, names: [NAME] })
  await ask({ verb: 'destroy', id: B })
  print((await shell('systemd-analyze security --no-pager undernet-volumes.service')).split('\n').at(-1) ?? '')

  await shell('systemctl kill -s KILL undernet-volumes.service')
  const writer = `trap "sleep 2; echo last >>${onA}/f; exit" TERM; sleep 1000 & wait`
  await machine.does('systemd-run', '--unit=writer', 'sh', '-c', writer)
  // systemd reads the mount table with a delay after a burst of changes, and unmounts in order only what it has seen.
  await shell(`for _ in $(seq 100); do
    [ $(systemctl list-units -t mount --no-legend 'run-undernet*volumes*' | wc -l) = $(findmnt -rno TARGET | grep ^/run/undernet-volumes | sort -u | wc -l) ] && exit
    sleep 0.1
  done; exit 1`)
  await machine.powerOff()
  await machine.boot()
  assert.equal(await shell(`cat ${await ask({ verb: 'expose', id: A, uid: 0 })}/f`), 'hello\nlast')
  assert.match(await machine.does('journalctl', '-b', '-1', '-u', VOLUMES_MOUNT_UNIT), /Unmounted/)

  await useFromContainers(machine)

  print(await machine.does('agent', 'uninstall', '--volumes'))
  assert.equal(await shell('grep -c undernet-volumes /proc/mounts || true; ls /srv/volumes'), `0\n${A}.img\npodman.txt`)
  await machine.does('agent', 'install', '--volumes')
  assert.equal((await ask({ verb: 'mount', id: A, sizeBytes: undefined })).hasLive, true)
  await machine.does('agent', 'uninstall', '--purge', '--yes')
  assert.equal(await shell('find /srv /var/lib /run /etc/systemd -maxdepth 3 -name "*volumes*"'), '')
}

/** What only the real units can show: mounts that reach each user's Podman, and the driver in the agent's sandbox. */
async function useFromContainers(machine: Machine): Promise<void> {
  const shell = (script: string) => machine.does('bash', '-eo', 'pipefail', '-c', script)
  const alice = (words: string) => `runuser -l alice -c 'podman --storage-driver=vfs ${words}'`
  const run = 'run --cgroups=disabled --network=none -v db:/data'
  await shell(`agent install --run; agent network create home; useradd -m -G undernet alice
    install -D /bin/busybox /tmp/image/bin/busybox; tar -C /tmp/image -cf /tmp/image.tar .
    skopeo --insecure-policy copy --dest-tls-verify=false tarball:/tmp/image.tar docker://127.0.0.1:7478/home/app:1
    ${alice('import /tmp/image.tar app')}; ${alice('volume create --driver undernet -o size=256MiB db')}
    agent run --image app:1 -u 70 -v db:/data -- /bin/busybox touch /data/a`)
  assert.equal(await shell(alice(`${run} --rm app /bin/busybox stat -c %u /data /data/a`)), '70\n70')
  await shell(`${alice(`${run} -d app /bin/busybox sleep 999`)}; systemctl restart undernet`)
  assert.match((await machine.run('agent', 'volume', 'rm', 'db', '--yes')).stderr, /in use by a Podman container/)
  const { stderr } = await machine.run('agent', 'uninstall', '--volumes', '--purge', '--yes')
  assert.match(stderr, /a container still uses a volume/)
  await shell('agent install --volumes')
  await shell(`${alice('rm -af -t 0')}; agent volume rm db --yes; agent uninstall --run --purge --yes`)
}

{
  using shared = mkdtempDisposableSync(join(tmpdir(), 'undernet-install-'))
  using built = mkdtempDisposableSync(join(import.meta.dirname, '../../node_modules/.undernet-'))
  await bundle(built.path)
  copyProgram(runningProgram(join(built.path, 'main.js')), new Root(shared.path), '/program')
  chmodSync(shared.path, 0o755)
  using hosts = makeHosts(1)
  const root = await machineRoot(print)
  await using machine = await Machine.start({
    name: 'volumes',
    root,
    namespace: hosts.namespace(0),
    shared: shared.path,
    runsContainers: true,
  })
  await soak(machine).catch(async (error) => {
    print((await machine.run('journalctl', '-n', '30', '--no-pager')).stdout)
    throw error
  })
}
print('ok')
process.exit()
