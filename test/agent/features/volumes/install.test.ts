/** The directory of the images of volumes, in `agent install` and `agent uninstall`. test/soak/volume-helper.ts tests the units. */

import { chmodSync, mkdirSync, mkdtempDisposableSync, readdirSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it } from 'vitest'
import {
  checkVolumes,
  chooseDirectory,
  makeDirectory,
  removeImages,
  volumesFiles,
} from '../../../../agent/features/volumes/install/machine.ts'
import { volumesPart } from '../../../../agent/features/volumes/install/part.ts'
import { checkInstallation } from '../../../../agent/system/install/outdated.ts'
import { Root } from '../../../../agent/system/install/root.ts'
import { needs } from '../../../support/needs.ts'
import { Tree } from '../../system/install/tree.ts'

describe('the setup for volumes', () => {
  it('says what to install, and what works without it', async () => {
    await expect(checkVolumes(async () => ({ status: 127, output: '' }))).rejects.toMatchObject({
      message: expect.stringContaining('btrfs-progs'),
      next: expect.stringContaining('volume_room'),
    })
  })

  it('is reported while a file is as an earlier version wrote it', () => {
    using tree = new Tree()
    tree.put('var/lib/undernet-install/manifest.json', '')
    const root = new Root(tree.directory)
    const wanted = volumesFiles(root, '/var/lib/undernet-volumes')
    const files = new Map(wanted.flatMap((one) => (one.kind === 'file' ? [[one.path, one.text]] : [])))
    const messages = () =>
      checkInstallation([volumesPart], root, (path) => files.get(path)).map(({ message }) => message)
    expect(messages()).toEqual([])
    files.set('/etc/containers/containers.conf.d/undernet.conf', 'undernet = "/run/undernet/agent-volumes.sock"')
    expect(messages()).toEqual([expect.stringMatching(/--volumes is out of date.*containers\.conf\.d/)])
  })

  it('remembers a directory of root’s own, and purges only images', needs('root'), () => {
    using place = mkdtempDisposableSync(join(tmpdir(), 'undernet-'))
    const root = new Root(place.path)
    for (const path of ['/var/lib', '/shared']) mkdirSync(root.at(path), { recursive: true })
    chmodSync(root.at('/shared'), 0o777)
    expect(() => chooseDirectory(root, '/shared/volumes')).toThrow('users other than root can change')
    expect(() => chooseDirectory(root, '/var')).toThrow('holds other files')
    expect(() => chooseDirectory(root, '/a b')).toThrow('has characters')
    makeDirectory(root, chooseDirectory(root, undefined))
    makeDirectory(root, chooseDirectory(root, '/disk/volumes'))
    expect(chooseDirectory(root, undefined)).toBe('/disk/volumes')
    for (const name of [`${'a'.repeat(32)}.img`, 'notes']) writeFileSync(root.at(`/disk/volumes/${name}`), '')
    expect(() => chooseDirectory(root, '/other')).toThrow('/disk/volumes holds volumes')
    removeImages(root)
    expect([readdirSync(root.at('/disk/volumes')), readdirSync(root.at('/var/lib'))]).toEqual([['notes'], []])
  })
})
