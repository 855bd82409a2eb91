/** Root backs up to and restores from another user's directory without following that user's links. */
import { execFileSync } from 'node:child_process'
import {
  chmodSync,
  chownSync,
  createReadStream,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { open } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { makeBackup } from '../../../../agent/features/backup/make.ts'
import { writeBackup } from '../../../../agent/features/backup/write.ts'
import { workOnState } from '../../../../agent/system/helpers/state/state-work.ts'
import { ELDER, oldState } from '../../../support/first-days.ts'
import { needs } from '../../../support/needs.ts'
import { SOON_MS_MAX, soon } from '../../../support/waiting.ts'

const OTHER_UID = 41_992
const UNTRUSTED = 'someone else could have placed'
const passphrase = 'correct horse battery'

describe('root’s backup in another user’s directory', needs('root'), () => {
  let top = ''
  let archive = ''
  const at = (...names: string[]) => join(top, ...names)
  const partial = () => at('home/out', ...readdirSync(at('home/out')))
  beforeEach(async () => {
    top = mkdtempSync(join(tmpdir(), 'undernet-backup-links-'))
    chmodSync(top, 0o755)
    for (const path of ['home/out', 'secret']) mkdirSync(at(path), { recursive: true })
    symlinkSync(at('secret'), at('home/link'))
    chownSync(at('home'), OTHER_UID, OTHER_UID)
    renameSync(oldState(), at('old'))
    const node = { version: '0.1.0', peerId: ELDER.peerId, name: 'elder' }
    archive = await makeBackup({ directory: at('old'), configFile: undefined, node })
  })
  afterEach(() => {
    vi.unstubAllEnvs()
    rmSync(top, { recursive: true })
  })

  /** `meanwhile` runs once the partial file exists. */
  function backUp(directory: string, meanwhile?: () => void) {
    const download = () => {
      meanwhile?.()
      return createReadStream(archive)
    }
    return writeBackup({ file: at(directory, 'node.age'), passphrase, workFactor: 1, download, signal: soon() })
  }

  it('is not written through a link', async () => {
    await expect(backUp('home/link')).rejects.toThrow(UNTRUSTED)
    expect(readdirSync(at('secret'))).toEqual([])
  })

  it('stays in its directory when a link replaces that', async () => {
    await backUp('home/out', () => {
      renameSync(at('home/out'), at('home/aside'))
      renameSync(at('home/link'), at('home/out'))
    })
    expect([readdirSync(at('home/aside')), readdirSync(at('secret'))]).toEqual([['node.age'], []])
  })

  it('is not verified through a link that replaces the partial file', async () => {
    await backUp('secret')
    symlinkSync(at('secret/node.age'), at('home/bait'))
    await expect(backUp('home/out', () => renameSync(at('home/bait'), partial()))).rejects.toThrow('ELOOP')
    expect(readdirSync(at('home/out'))).toEqual([])
  })

  it('does not wait at a pipe that replaces the partial file', { timeout: SOON_MS_MAX }, async () => {
    execFileSync('mkfifo', [at('home/bait')])
    await expect(backUp('home/out', () => renameSync(at('home/bait'), partial()))).rejects.toThrow('is not a backup')
  })

  it('is not restored over content directories of a third user', async () => {
    await backUp('secret')
    mkdirSync(at('home/state/blobs/00'), { recursive: true })
    execFileSync('chown', ['-R', String(OTHER_UID), at('home/state')])
    chownSync(at('home/state/blobs/00'), OTHER_UID + 1, 0)
    const options = { file: at('secret/node.age'), directory: at('home/state'), passphrase, trustedOwners: [OTHER_UID] }
    await expect(workOnState('restore', { ...options, configFile: undefined, replace: true })).rejects.toThrow(
      'blobs/00 belongs to another user',
    )
  })

  it('is restored from a descriptor of the command, as for a pipe', async () => {
    await backUp('secret')
    await using backup = await open(at('secret/node.age'))
    const options = {
      file: `/dev/fd/${backup.fd}`,
      pid: process.pid,
      directory: at('state'),
      passphrase,
      trustedOwners: [],
    }
    const { manifest } = await workOnState('restore', { ...options, configFile: undefined, replace: false })
    expect(manifest.peerId).toBe(ELDER.peerId)
  })

  it.each([0o600, 0o644])('replaces a lock of a third user that has mode %i', async (mode) => {
    await backUp('secret')
    mkdirSync(at('home/state'))
    writeFileSync(at('home/state/lock'), '', { mode })
    chownSync(at('home/state'), OTHER_UID, 0)
    chownSync(at('home/state/lock'), OTHER_UID + 1, 0)
    const options = { file: at('secret/node.age'), directory: at('home/state'), passphrase, trustedOwners: [OTHER_UID] }
    await workOnState('restore', { ...options, configFile: undefined, replace: true })
    expect(statSync(at('home/state/lock')).uid).toBe(OTHER_UID)
  })

  it.each(['state', 'home/state'])('is restored to %s through a link only if that user ran sudo', async (state) => {
    await backUp('secret')
    const options = { file: at('home/link/node.age'), directory: at(state), passphrase, trustedOwners: [OTHER_UID] }
    const restore = () => workOnState('restore', { ...options, configFile: undefined, replace: false })
    await expect(restore()).rejects.toThrow(UNTRUSTED)
    vi.stubEnv('SUDO_UID', String(OTHER_UID))
    expect((await restore()).manifest.peerId).toBe(ELDER.peerId)
  })
})
