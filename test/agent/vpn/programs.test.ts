/** What the helper makes of failures of `ip`. */
import { mkdtempDisposableSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, onTestFinished, test, vi } from 'vitest'
import { deleteLink, listed } from '../../../agent/vpn/net/programs.ts'
import { needs } from '../../needs.ts'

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
