/** Where the agent may put its socket. */
import { chmodSync, chownSync, mkdirSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { SocketPlace } from '../../../agent/api/socket-place.ts'
import { needs } from '../../needs.ts'
import { NOBODY } from '../../users.ts'

it('is not below a directory that another user has planted in one like /tmp', needs('root'), async () => {
  const common = mkdtempSync(join(tmpdir(), 'undernet-socket-'))
  onTestFinished(() => rmSync(common, { recursive: true }))
  chmodSync(common, 0o1777)
  mkdirSync(join(common, 'planted'))
  chownSync(join(common, 'planted'), NOBODY, NOBODY)
  await expect(SocketPlace.claim(join(common, 'planted/run/agent.sock'))).rejects.toThrow('belongs to another user')
  using _own = await SocketPlace.claim(join(common, 'own/agent.sock'))
})
