/** Warnings that parts have of themselves: each appears when it should, says what to do, and is silent when all is well. */

import { execFileSync } from 'node:child_process'
import { mkdtempDisposableSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it } from 'vitest'
import {
  daemonWarnings,
  FetchWarnings,
  missingPathWarnings,
  pushWarnings,
  shareWarnings,
} from '../../../../agent/features/nix/warnings.ts'
import { registryWarnings } from '../../../../agent/features/oci/warnings.ts'
import { rangeWarnings } from '../../../../agent/features/services/names/names.ts'
import { forwardWarnings, noNetworkWarnings } from '../../../../agent/features/services/warnings.ts'
import { needs } from '../../../support/needs.ts'

const well = { isOpen: false, isSharing: false, hasStore: true, failure: undefined }

describe('warnings of parts', () => {
  it.each([
    [
      'push.publish-failed',
      () => pushWarnings([{ network: 'home', paths: 2, reason: 'no grant' }]),
      /2 pushed store paths .*"home": no grant/,
    ],
    [
      'registry.unavailable',
      () => registryWarnings([{ prefix: 'docker.io', outage: 'it is down' }]),
      /docker\.io .*it is down/,
    ],
    [
      'forward.failed',
      () => forwardWarnings('web.home=127.0.0.1:80', new Error('taken'), { isService: false, hasIdle: () => false }),
      /web\.home.* taken/,
    ],
    ['service.no-network', () => noNetworkWarnings([{ name: 'web' }]), /web .* not in its network/],
    ['nix.path-gone', () => missingPathWarnings(new Set('abcd')), /4 published store paths.*a, b, c, …$/],
    ['share.open', () => shareWarnings({ ...well, isOpen: true, isSharing: true }), /anyone/],
    ['share.no-store', () => shareWarnings({ ...well, isSharing: true, hasStore: false }), /has no Nix store/],
    ['share.announce-failed', () => shareWarnings({ ...well, isSharing: true, failure: 'too much' }), /too much/],
    ['names.no-range', () => rangeWarnings({ message: 'no addresses', next: 'Free some.' }), /no addresses/],
  ])('%s', (code, warnings, says) => {
    expect(warnings()).toEqual([{ code, message: expect.stringMatching(says), next: expect.stringMatching(/\w+/) }])
  })

  it('keep a member’s path that could not be fetched, however many of strangers fail', () => {
    const warnings = new FetchWarnings()
    warnings.add('/nix/store/x', 'closed', 'the peer went away')
    for (let nth = 0; nth < 20; nth++) warnings.add(`/nix/store/${nth}`, 'open', 'it lied')
    const message = expect.stringMatching(/\/nix\/store\/x.*the peer went away/)
    expect(warnings.list()[0]).toMatchObject({ code: 'nix.fetch-failed', message })
    warnings.clear('/nix/store/x')
    expect(warnings.list()).toHaveLength(5)
  })

  it('are silent when all is well', () => {
    expect([
      ...pushWarnings([]),
      ...registryWarnings([{ prefix: 'docker.io', outage: undefined }]),
      ...noNetworkWarnings([]),
      ...shareWarnings({ ...well, isSharing: true }),
      ...rangeWarnings(undefined),
      ...missingPathWarnings(new Set()),
    ]).toEqual([])
  })
})

it('finds that socket in every bind mount that has it', needs('mounts'), () => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-daemon-'))
  const find = `import('./agent/features/nix/daemon-sockets.ts').then((it) => console.log(...it.visibleDaemonPlaces('$0/nix/daemon')))`
  const script = `mkdir -p "$0/my disk/daemon" $0/nix; touch "$0/my disk/daemon/socket"
    mkdir $0/directory; touch $0/file; mount --bind "$0/my disk/daemon" $0/directory; mount --bind $0/directory/socket $0/file
    mount --bind "$0/my disk" $0/nix; mount -t tmpfs hidden $0/nix/daemon; $1 -e "${find}"`
  const printed = execFileSync('unshare', ['-m', 'sh', '-ec', script, directory.path, process.execPath])
  expect(String(printed)).toBe('@/my disk/daemon @/directory @/file\n'.replaceAll('@', directory.path))
})

it('warns once the socket of nix-daemon can be seen', () => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-daemon-'))
  expect(daemonWarnings(directory.path)).toEqual([])
  writeFileSync(join(directory.path, 'socket'), '')
  expect(daemonWarnings(directory.path)).toMatchObject([{ code: 'nix.daemon-visible' }])
})
