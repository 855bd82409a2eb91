/** What `agent install --vpn` checks and writes. test/soak/vpn-install.ts runs the units. */

import { spawnSync } from 'node:child_process'
import { appendFileSync, chmodSync, chownSync, mkdirSync, mkdtempDisposableSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it } from 'vitest'
import { checkAllowFile, checkVpn, stopVpn, vpnFiles } from '../../../../agent/features/vpn/install/machine.ts'
import { vpnPart } from '../../../../agent/features/vpn/install/part.ts'
import { netClearUnit, netServiceUnit, netSocketUnit } from '../../../../agent/features/vpn/install/units.ts'
import { readAllowed } from '../../../../agent/system/helpers/vpn/allowed.ts'
import { ALLOW_FILE } from '../../../../agent/system/helpers/vpn/names.ts'
import { applyChange, planChanges } from '../../../../agent/system/install/change.ts'
import { Manifest } from '../../../../agent/system/install/manifest.ts'
import { planRemoval } from '../../../../agent/system/install/parts.ts'
import { Root } from '../../../../agent/system/install/root.ts'
import { needs } from '../../../support/needs.ts'

const exitsWith = (status: number) => async () => ({ status, output: '' })
const having = (paths: string[]) => (path: string) => paths.includes(path)
const TOOLS = ['/usr/bin/ip', '/usr/sbin/nft', '/usr/bin/wg']

describe('the setup for the VPN', () => {
  it('gives wg its file under /etc/wireguard, as Ubuntu’s AppArmor demands, but in the helper’s own directory', () => {
    const unit = netServiceUnit('/usr/bin/agent').join('\n')
    expect(unit).toMatch(/^ExecStart=\S+ serve-vpn \S+ \/etc\/wireguard /m)
    expect(unit).toMatch(/^BindPaths=.*\/run\/private\/undernet-net:\/etc\/wireguard /m)
  })

  it('names every missing package at once, and wireguard-go only if the kernel has no WireGuard', async () => {
    await expect(checkVpn(exitsWith(1), having(['/usr/bin/apt', '/usr/bin/ip']))).rejects.toMatchObject({
      next: 'Run `sudo apt install --no-install-recommends nftables wireguard-tools wireguard-go`.',
    })
    await checkVpn(exitsWith(0), having(TOOLS))
    const withGo = [...TOOLS, '/usr/local/bin/wireguard-go']
    await expect(checkVpn(exitsWith(1), having(withGo))).rejects.toThrow('needs /dev/net/tun')
    await checkVpn(exitsWith(1), having([...withGo, '/dev/net/tun']))
  })

  it('creates a file that allows nothing, and keeps what root adds until a purge', async () => {
    using place = mkdtempDisposableSync(join(tmpdir(), 'undernet-'))
    const root = new Root(place.path)
    const manifest = Manifest.load(root)
    const install = () => {
      for (const step of planChanges(vpnFiles(root), root, manifest, true)) applyChange(step, root, manifest)
      return readAllowed(root.at(ALLOW_FILE))
    }
    expect(await install()).toEqual([])
    appendFileSync(root.at(ALLOW_FILE), 'use exit\n')
    expect(await install()).toEqual(['use exit'])
    const kept = (isPurge: boolean) =>
      planRemoval([vpnPart], { root, manifest, isPurge }).filter(({ action }) => action === 'keep')
    expect([kept(false), kept(true)]).toMatchObject([[{ entry: { path: ALLOW_FILE } }], []])
  })

  it('refuses that file if others can replace it, or the helper cannot read it', needs('root'), () => {
    using place = mkdtempDisposableSync(join(tmpdir(), 'undernet-'))
    const root = new Root(place.path)
    checkAllowFile(root)
    mkdirSync(root.at('/etc/undernet'), { recursive: true })
    writeFileSync(root.at(ALLOW_FILE), '', { mode: 0o600 })
    expect(() => checkAllowFile(root)).toThrow('would not be able to read')
    chmodSync(root.at(ALLOW_FILE), 0o644)
    checkAllowFile(root)
    chownSync(root.at('/etc/undernet'), 1234, 0)
    expect(() => checkAllowFile(root)).toThrow(/other users can change .*\/etc\/undernet$/)
  })

  it('says so if it cannot clean up, without stopping the uninstallation', async () => {
    expect(await stopVpn(exitsWith(0))).toEqual([])
    expect((await stopVpn(exitsWith(1))).at(-1)).toContain('until this machine reboots')
  })

  it('ends the tunnel and the circuits itself if the helper’s unit cannot start', async () => {
    const commands: string[] = []
    await stopVpn(async (command) => {
      commands.push(command.join(' '))
      return { status: command.includes('start') ? 1 : 0, output: '' }
    })
    expect(commands.slice(2)).toEqual([
      'ip link del undernet0',
      'nft delete table netdev undernet',
      expect.stringMatching(/^rm -rf \S+wanted.json /),
    ])
  })

  it('has units that systemd accepts, and finds exposed by 2.1 at most', needs('systemd'), () => {
    using place = mkdtempDisposableSync(join(tmpdir(), 'undernet-'))
    const units = {
      'undernet-net.service': netServiceUnit('/bin/true'),
      'undernet-net-clear.service': netClearUnit('/bin/true'),
      'undernet-net.socket': netSocketUnit(),
    }
    for (const [name, lines] of Object.entries(units)) writeFileSync(join(place.path, name), lines.join('\n'))
    const files = Object.keys(units).map((name) => join(place.path, name))
    const analyze = (...words: string[]) => spawnSync('systemd-analyze', words, { encoding: 'utf8' })
    expect(analyze('verify', '--man=no', ...files)).toMatchObject({ status: 0, stderr: '' })
    expect(analyze('security', '--offline=true', '--threshold=21', ...files.slice(0, 2))).toMatchObject({ status: 0 })
  })
})
