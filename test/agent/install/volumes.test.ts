/** The directory of the images of volumes, in `agent install` and `agent uninstall`. bench/soak-volume-helper.ts tests the units. */
import { chmodSync, mkdirSync, mkdtempDisposableSync, readdirSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it } from 'vitest'
import { Root } from '../../../agent/install/root.ts'
import { checkVolumes, chooseDirectory, makeDirectory, removeImages } from '../../../agent/install/volumes.ts'
import { needs } from '../../needs.ts'

describe('the setup for volumes', () => {
  it('says what to install, and what works without it', async () => {
    await expect(checkVolumes(async () => ({ status: 127, output: '' }))).rejects.toMatchObject({
      message: expect.stringContaining('btrfs-progs'),
      next: expect.stringContaining('volume_room'),
    })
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
