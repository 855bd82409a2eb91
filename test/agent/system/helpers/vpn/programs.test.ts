/** What the helper makes of failures of `ip`. */
import { mkdtempDisposableSync, readFileSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, onTestFinished, test, vi } from 'vitest'
import { ContainerLinks, containerDevice } from '../../../../../agent/system/helpers/vpn/container-links.ts'
import { deleteLink, listed } from '../../../../../agent/system/helpers/vpn/programs.ts'
import { needs } from '../../../../support/needs.ts'

test.each(['link show dev no-such-device', '-4 route show table 1234567', '-6 route show table 1234567'])(
  'what does not exist is an empty list: ip %s',
  needs('namespaces'),
  async (words) => {
    expect(await listed(...words.split(' '))).toEqual([])
  },
)

test.each([
  ['echo "Cannot open netlink socket: Too many open files" >&2; exit 1', 'ip failed: Cannot open netlink socket'],
  ['kill -9 $$', 'ip failed: it was stopped'],
])('a failure is neither an empty list nor a deletion: %s', async (script, message) => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-ip-'))
  writeFileSync(join(directory.path, 'ip'), `#!/bin/sh\n${script}\n`, { mode: 0o755 })
  vi.stubEnv('PATH', directory.path)
  onTestFinished(() => void vi.unstubAllEnvs())
  await expect(listed('link', 'show')).rejects.toThrow(message)
  await expect(deleteLink('any')).rejects.toThrow(message)
})

test('a link that cannot be deleted keeps the firewall, and does not keep the other links', async () => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-ip-'))
  const [stuck, other] = ['fd00::1', 'fd00::2'].map(containerDevice)
  const [links, calls] = [JSON.stringify([{ ifname: stuck }, { ifname: other }]), join(directory.path, 'calls')]
  const scripts = {
    ip: `case "$*" in -json*) echo '${links}';; *${stuck}) exit 1;; *) echo "$*" >> ${calls};; esac`,
    nft: `echo nft >> ${calls}`,
  }
  for (const [name, script] of Object.entries(scripts))
    writeFileSync(join(directory.path, name), `#!/bin/sh\n${script}\n`, { mode: 0o755 })
  vi.stubEnv('PATH', directory.path)
  onTestFinished(() => void vi.unstubAllEnvs())
  await expect(new ContainerLinks().keep([])).rejects.toThrow('ip failed')
  expect(new Set(readFileSync(calls, 'utf8').trim().split('\n'))).toEqual(new Set([`link del ${other}`]))
})
