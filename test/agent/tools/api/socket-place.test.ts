/** Where the agent may put its socket. */
import { chmodSync, chownSync, mkdirSync, mkdtempSync, rmSync, statSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { SocketPlace } from '../../../../agent/tools/api/socket-place.ts'
import { needs } from '../../../support/needs.ts'
import { NOBODY } from '../../../support/users.ts'

it('is not below a directory that another user has planted in one like /tmp', needs('root'), async () => {
  const common = mkdtempSync(join(tmpdir(), 'undernet-socket-'))
  onTestFinished(() => rmSync(common, { recursive: true }))
  chmodSync(common, 0o1777)
  mkdirSync(join(common, 'planted'))
  chownSync(join(common, 'planted'), NOBODY, NOBODY)
  await expect(SocketPlace.claim(join(common, 'planted/run/agent.sock'))).rejects.toThrow('belongs to another user')
  using _own = await SocketPlace.claim(join(common, 'own/agent.sock'))
})

it('does not give its mode to the target of a link that took its place', async () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-socket-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  const file = join(directory, 'file')
  writeFileSync(file, '', { mode: 0o400 })
  using place = await SocketPlace.claim(join(directory, 'agent.sock'))
  symlinkSync(file, place.temporaryPath)
  expect(() => place.publish(0o600)).toThrow('has replaced the socket')
  expect(statSync(file).mode & 0o777).toBe(0o400)
})
