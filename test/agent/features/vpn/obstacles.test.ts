/** The files are what NetworkManager 1.42 and systemd 252 wrote before and after the commands. test/lab/vpn/vpn.test.ts has the firewalls and the other VPNs. */
import { mkdirSync, mkdtempDisposableSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { expect, it } from 'vitest'
import { firewallChecks, managerChecks } from '../../../../agent/features/vpn/obstacles.ts'

it('advises opening the ports of circuits only on a public relay', () => {
  const advice = (isPublicRelay: boolean) =>
    firewallChecks([{ table: 'ip filter', hook: 'input', owner: 'ufw' }], isPublicRelay)[0]?.next
  expect(advice(false)).toContain('ufw allow 7480/udp')
  expect(advice(true)).toContain('ufw allow 7480,61000:61999/udp')
})

it.each([
  {
    file: 'run/NetworkManager/devices/7',
    before: '[device]\nmanaged=true\nnm-owned=false\n',
    after: '[device]\nnm-owned=false\n',
    command: 'unmanaged-devices+=interface-name:undernet0',
  },
  {
    file: 'run/systemd/netif/links/7',
    before: 'ADMIN_STATE=configuring\nNETWORK_FILE=/etc/systemd/network/50-all.network\n',
    after: 'ADMIN_STATE=unmanaged\n',
    command: 'Unmanaged=yes',
  },
])('names the program that manages the device, by $file', ({ file, before, after, command }) => {
  using root = mkdtempDisposableSync(join(tmpdir(), 'managers-'))
  const write = (path: string, text: string) => {
    mkdirSync(dirname(join(root.path, path)), { recursive: true })
    writeFileSync(join(root.path, path), text)
  }
  write(file, before)
  expect(managerChecks(root.path)).toEqual([])
  write('sys/class/net/undernet0/ifindex', '7\n')
  expect(managerChecks(root.path)).toMatchObject([{ state: 'warning', next: expect.stringContaining(command) }])
  write(file, after)
  expect(managerChecks(root.path)).toEqual([])
})
