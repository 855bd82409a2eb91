/**
 * `npm run soak -- limits [12|13]`: --memory and --cpu on Debian's own kernel, with the package and `agent install --run`. The other machines share the
 * host's kernel, which may lack the cgroup v2 controllers; this one boots in QEMU. Needs root, qemu-system-x86 and Debian's mirror. Without KVM, it takes
 * about ten minutes.
 */
import { execFileSync, spawn } from 'node:child_process'
import { existsSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { buildDeb } from '../../nix/deb.ts'
import { machineRoot } from '../machines/root.ts'

const MS_MAX = 25 * 60_000
const PASSED = 'all limits hold'

/** Runs in the machine, as its only job. */
const CHECK = `set -eux
  agent install --run
  agent network create home >/dev/null
  mkdir -p /root/image/bin
  cp /bin/busybox /root/image/bin
  for name in sh cat tail; do ln -s busybox /root/image/bin/$name; done
  tar -C /root/image -cf /root/image.tar .
  skopeo --insecure-policy copy -q --dest-tls-verify=false tarball:/root/image.tar docker://127.0.0.1:7478/home/app:1
  agent doctor || true

  status=0
  agent run --image app:1 --name hungry --restart no --memory 32M -- tail /dev/zero || status=$?
  [ $status = 137 ]
  agent ps | tee /dev/stderr | grep 'out of memory (32'

  agent run --image app:1 --name busy --cpu 0.25 --memory 64M -- sh -c 'while :; do :; done'
  [ "$(agent exec busy -- cat /sys/fs/cgroup/cpu.max)" = '25000 100000' ]
  agent exec busy -- cat /sys/fs/cgroup/cpu.stat | grep '^nr_throttled [1-9]'
  [ "$(agent exec busy -- cat /sys/fs/cgroup/cgroup.max.descendants)" = 0 ]
  [ "$(cat /sys/fs/cgroup/user.slice/user-$(id -u undernet-run).slice/cgroup.max.descendants)" != max ]
  agent stats | tee /dev/stderr | grep busy
  agent rm busy
  echo ${PASSED}`

const UNIT = `[Unit]
After=multi-user.target undernet.service
SuccessAction=poweroff-force
FailureAction=poweroff-force
[Service]
Type=oneshot
Environment=HOME=/root
ExecStart=sh /root/check
StandardOutput=tty
TTYPath=/dev/ttyS0
`

/** Adds a kernel and the package to the shared root, in an overlay, and makes a disk of that. */
const MAKE = `set -eu
  base=$1 deb=$2
  mkdir upper work root
  mount -t overlay overlay -o lowerdir=$base,upperdir=upper,workdir=work root
  cp --remove-destination /etc/resolv.conf /etc/hosts root/etc
  cp check "$deb" root/root
  cp check.service root/etc/systemd/system
  echo vm >root/etc/hostname
  chroot root sh -ec 'export DEBIAN_FRONTEND=noninteractive; systemd-machine-id-setup; apt-get update
    apt-get install -y --no-install-recommends linux-image-cloud-amd64 udev zstd /root/*.deb; apt-get clean
    systemctl mask serial-getty@ttyS0 podman-restart e2scrub_reap; systemctl disable podman podman-auto-update
    systemctl add-wants graphical.target check.service
    printf "[Network]\\nDHCP=ipv4\\n[Match]\\nName=e*\\n" >/etc/systemd/network/qemu.network
    systemctl unmask systemd-networkd; systemctl enable systemd-networkd' >&2
  cp root/boot/vmlinuz-* kernel
  cp root/boot/initrd.img-* initrd
  mkfs.ext4 -q -d root disk 4G`

const directory = mkdtempSync('/var/tmp/undernet-limits-')
let hasPassed = false
try {
  const root = await machineRoot(console.log, process.argv[3] === '13' ? 13 : 12)
  const deb = await buildDeb({ architecture: 'amd64', outdir: directory, packed: 'zstd' })
  writeFileSync(join(directory, 'check'), CHECK)
  writeFileSync(join(directory, 'check.service'), UNIT)
  execFileSync('unshare', ['--mount', 'bash', '-c', MAKE, 'bash', root, deb], { cwd: directory, stdio: 'pipe' })
  // An emulated machine is so slow that everything would time out, unless its clock counts instructions.
  const cpu = existsSync('/dev/kvm') ? '-accel kvm -cpu host' : '-cpu Nehalem -icount shift=0,sleep=off'
  const machine = `${cpu} -m 2G -nographic -no-reboot -nic user,model=virtio-net-pci,restrict=on`
  const boot = '-kernel kernel -initrd initrd -drive file=disk,format=raw,if=virtio,cache=unsafe'
  const kernelWords = 'root=/dev/vda rw console=ttyS0 quiet panic=-1 mitigations=off'
  const qemu = spawn('qemu-system-x86_64', [...`${machine} ${boot}`.split(' '), '-append', kernelWords], {
    cwd: directory,
    stdio: ['ignore', 'pipe', 'inherit'],
    timeout: MS_MAX,
  })
  for await (const line of createInterface({ input: qemu.stdout })) {
    console.log(line)
    hasPassed ||= line === PASSED
  }
} finally {
  rmSync(directory, { recursive: true })
}
process.exit(hasPassed ? 0 : 1)
