/** Deleting past an intruder's FUSE mounts, in a mount namespace with its own /var. Nobody answers for these mounts, so whatever enters one hangs. */
import { execFileSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { describe, expect, it } from 'vitest'
import { PAST_FUSE } from '../../../../agent/system/install/mounts.ts'
import { needs } from '../../../support/needs.ts'

/** Runs the script, and returns what it printed, followed by the mounts that are left. */
function after(script: string): string[] {
  const input = `set -e
mount -t tmpfs tmpfs /var; cd /var
fuse() { mount -ci -t fuse.evil -o "fd=$1,rootmode=40000,user_id=\${3:-65534},group_id=65534,allow_other" evil "$2"; }
exec 3<>/dev/fuse 4<>/dev/fuse 5<>/dev/fuse 6<>/dev/fuse 7<>/dev/fuse
${PAST_FUSE}
# Runs a command right after the mounts have been listed.
race() { move=$1; sort() { listed=$(command sort "$@"); eval "$move"; echo "$listed"; }; }
${script}
grep -o ' /var/[^ ]*' /proc/self/mountinfo | tail -n +$((before + 1))`
  const prefix = `before=$(grep -o ' /var/[^ ]*' /proc/self/mountinfo | wc -l)\n`
  const options = { input: prefix + input, encoding: 'utf8', timeout: 20_000, killSignal: 'SIGKILL' } as const
  return execFileSync('unshare', ['--mount', 'sh'], options).trim().split(/\s+/)
}

describe('FUSE mounts', needs('mounts', 'fuse'), () => {
  it('do not keep a directory from being deleted, whatever their names and order', () => {
    const left = after(String.raw`odd=$(printf '/var/home/a 1\\b\n"c')
mkdir -p home/x/y "$odd" homely top; ln -s /var/homely home/link
fuse 3 /var/home/x/y; fuse 4 /var/home/x; fuse 5 "$odd"; fuse 6 /var/homely; fuse 7 /var/top
remove_trees /var/home /var/top /var/missing; echo *`)
    expect(left).toEqual(['homely', '/var/homely'])
  })

  it('are taken off a directory that is kept, unless root made them', () => {
    const left = after(`mkdir -p home disk; touch home/volume
fuse 3 /var/home; fuse 4 /var/disk 0
uncover /var/home /var/disk; ls home`)
    expect(left).toEqual(['volume', '/var/disk'])
  })

  it('do not cost an administrator the disk beside them', () => {
    const left = after(`mkdir -p home/disk home/m; mount -t tmpfs tmpfs home/disk; touch home/disk/data
fuse 3 /var/home/m
remove_trees /var/home 2>/dev/null || echo failed; find home`)
    expect(left).toEqual(['failed', 'home', 'home/disk', 'home/disk/data', '/var/home/disk'])
  })

  it('do not keep a purge from starting, as an administrator’s disk does', () => {
    const left = after(`mkdir -p home/m homely big/blobs; fuse 3 /var/home/m
mount -t tmpfs tmpfs homely; mount -t tmpfs tmpfs big/blobs
refuse_disks /var/home && echo accepted; refuse_disks /var/home /var/big 2>&1 | grep -o 'at /[^.]*'`)
    expect(left.slice(0, 3)).toEqual(['accepted', 'at', '/var/big/blobs'])
  })

  it('nor does a link inside, as one in the place of the directory does', () => {
    const left = after(`mkdir -p home big; ln -s /var/big home/link; ln -s /var/big moved
refuse_disks /var/home && echo accepted; refuse_disks /var/moved 2>&1 | grep -o 'to /[^.]*'`)
    expect(left.slice(0, 3)).toEqual(['accepted', 'to', '/var/big'])
  })

  it('cannot lead root to another mount through a link that is swapped in', () => {
    const left = after(`mkdir -p lib; mount -t tmpfs tmpfs lib; mkdir -p lib/home/d/lib
fuse 3 /var/lib/home/d/lib
race 'mv lib/home/d lib/moved; ln -s /var lib/home/d'
remove_trees /var/lib/home; ls lib`)
    expect(left).toEqual(['moved', '/var/lib', '/var/lib/moved/lib'])
  })

  it('cannot lead root to the disk beneath them by going away', () => {
    const left = after(`mkdir home; mount -t tmpfs tmpfs home; touch home/volume
fuse 3 /var/home
race 'umount -cil /var/home'
uncover /var/home; ls home`)
    expect(left).toEqual(['volume', '/var/home'])
  })

  it('cannot make root run a path, however long another one is', () => {
    const left = after(String.raw`mkdir last; fuse 3 /var/last
printf '#!/bin/sh\ntouch /var/ran\n' >program; chmod +x program
for length in $(seq 130985 131000); do printf "65534 100000 /%0$length""d\n65534 65534 /var/program\n" 0; done >list
echo 65534 65534 /var/last >>list; detach <list; echo *`)
    expect(left).toEqual(['last', 'list', 'program'])
  })

  it.each([
    ['do not keep it mounted', 'runCommand', ['data', '/var/victim']],
    ['are never unmounted by root', '() => {}', ['failed', 'data', '/var/victim']],
  ])('in a volume %s', (_, run, expected) => {
    const from = `${import.meta.dirname}/../../../../agent/system/install`
    const left = after(`v=/var/top/65534/${'a'.repeat(32)}
for one in victim top $v; do mkdir -p $one; mount -t tmpfs tmpfs $one; done
touch victim/data; mkdir -p $v/z/victim; fuse 3 $v/z/victim; mv $v/z $v/y; ln -s /var $v/z
${process.execPath} -e 'import { runCommand } from "${from}/machine.ts"
import { unmountVolumes } from "${from}/mounts.ts"
await unmountVolumes(${run}, "/var/top")' 2>/dev/null || echo failed; ls victim`)
    expect(left.slice(0, 3)).toEqual(expected)
  })

  it('add no arguments to the search for setuid files that the manual gives', () => {
    const [, places] = /^sudo find (\$\(findmnt .*?\))/m.exec(readFileSync('docs/operate/break-in.md', 'utf8')) ?? []
    const words = after(`mkdir 'x -quit'; fuse 3 '/var/x -quit'; printf '%s\\n' ${places}`)
    expect(words).toContain('/')
    expect(words.filter((word) => !word.startsWith('/'))).toEqual([])
  })

  it('cannot pass for a volume that root has opened', () => {
    const left = after(`mkdir own other
mount -ci -t fuse.undernet -o fd=3,rootmode=40000,user_id=0,group_id=0 db /var/own
mount -ci -t fuse.undernet -o fd=4,rootmode=40000,user_id=65534,group_id=0 ,user_id=0, /var/other
${process.execPath} -e 'import { openDirectories } from "${import.meta.dirname}/../../../../agent/features/volumes/open/fusermount.ts"
console.log(openDirectories().filter((path) => /^.var.o/.test(path)).join())'`)
    expect(left[0]).toBe('/var/own')
  })

  it('are left alone if fusermount cannot become root, since their owner could trace it', () => {
    const left = after(`mkdir home; fuse 3 /var/home
cat >script <<'END'
${PAST_FUSE}
env() { echo started >&9; }
uncover /var/home 9>&1
END
sh script; setpriv --no-new-privs sh script`)
    expect(left).toEqual(['started', '/var/home'])
  })

  it('cannot pass for a deleted directory', () => {
    // This is what rm does if a mount answers that it does not exist.
    expect(after('mkdir home; rm() { :; }; remove_trees /var/home 2>/dev/null || echo failed')).toEqual(['failed'])
  })
})

describe('a subvolume that the agent has made', needs('mounts', 'fuse', 'btrfs'), () => {
  const planted = `truncate -s 120M image; mkfs.btrfs -q image >/dev/null; mkdir disk; mount -o loop image disk
mkdir -p disk/state/blobs; btrfs -q subvolume create disk/state/blobs/ab; touch disk/state/blobs/ab/file`

  it('is deleted by a purge', () => {
    expect(after(`${planted}; remove_trees /var/disk/state; ls disk`)).toEqual(['/var/disk'])
  })

  it('does not make a purge enter a disk of the administrator', () => {
    const left = after(`${planted}; mkdir disk/state/own; mount -t tmpfs tmpfs disk/state/own; touch disk/state/own/data
remove_trees /var/disk/state 2>/dev/null || ls disk/state/own`)
    expect(left[0]).toBe('data')
  })
})
