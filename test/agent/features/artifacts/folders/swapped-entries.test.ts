/** The owner of a destination can rename root's entries in it. */
import { lstatSync, mkdirSync, mkdtempDisposableSync, realpathSync, statSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { Directory } from '../../../../../agent/features/artifacts/folders/commands/directory.ts'
import { createReceivedLink } from '../../../../../agent/linux/files/held-path.ts'
import { needs } from '../../../../support/needs.ts'

const scratch = () => mkdtempDisposableSync(join(realpathSync(tmpdir()), 'undernet-swapped-'))

it('cleans up only the directory that it made', () => {
  using top = scratch()
  using parent = new Directory(top.path)
  parent.create('partial')
  parent.rename('partial', 'moved')
  for (const name of ['partial', 'moved']) {
    mkdirSync(join(top.path, name, 'data'), { recursive: true })
    parent.remove(name)
  }
  expect([parent.names(''), parent.names('partial')]).toEqual([['partial'], ['data']])
})

it('gives away a received link, and not its target', needs('root'), () => {
  using top = scratch()
  const [file, link] = [join(top.path, 'file'), join(top.path, 'link')]
  writeFileSync(file, '')
  createReceivedLink(Buffer.from(file), Buffer.from(link))
  expect([lstatSync(link).uid, statSync(file).uid]).toEqual([65_535, 0])
})
