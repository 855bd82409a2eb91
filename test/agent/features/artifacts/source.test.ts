/** What `agent publish` makes of links into and out of a Nix store. Whoever wrote the derivation chose the latter. */
import { mkdirSync, mkdtempSync, realpathSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, expect, test } from 'vitest'
import { draftOf } from '../../../../agent/features/apps/commands/flags.ts'
import { sourceOf } from '../../../../agent/features/artifacts/commands/source.ts'
import { followLinks } from '../../../../agent/linux/files/store-links.ts'
import { needs } from '../../../support/needs.ts'
import { soon } from '../../../support/waiting.ts'

const top = realpathSync(mkdtempSync(join(tmpdir(), 'undernet-source-')))
afterAll(() => rmSync(top, { recursive: true }))
const at = (path: string) => join(top, path)
const built = (name: string) => at(`store/${'0'.repeat(32)}-${name}`)
const source = (path: string) => sourceOf(path, 'name', soon(), { NIX_STORE_DIR: at('store') })

for (const directory of [`${built('tool')}/doc`, at('private'), at('store/.links')])
  mkdirSync(directory, { recursive: true })
writeFileSync(at('private/key'), 'secret')

test.each([
  ['file', at('private/key')],
  ['folder', at('private')],
  ['other', built('tool')],
  ['dangling', '/nowhere'],
])('a store path that is a link is published as that: %s', async (name, target) => {
  symlinkSync(target, built(name))
  symlinkSync(built(name), at(name))
  for (const path of [built(name), at(name), `${at(name)}/`, `${at(name)}/.`])
    expect(await source(path)).toEqual({ kind: 'store path', path: built(name) })
})

test('a link inside a build is followed only within the store', async () => {
  symlinkSync('doc', `${built('tool')}/manual`)
  symlinkSync('../../private', `${built('tool')}/share`)
  symlinkSync(built('tool'), at('result'))
  expect(await source(at('result/manual'))).toMatchObject({ kind: 'folder', path: `${built('tool')}/doc` })
  const odd = Buffer.of(0xff)
  symlinkSync(at('private'), Buffer.concat([Buffer.from(`${built('tool')}/`), odd]))
  symlinkSync(odd, `${built('tool')}/odd`)
  for (const path of ['result/share', 'result/share/key'])
    await expect(source(at(path))).rejects.toThrow('leads out of its Nix store')
  await expect(source(at('result/odd'))).rejects.toThrow('UTF-8')
  expect(await source(at('private'))).toMatchObject({ kind: 'folder' })
})

test('a build’s link cannot come back into the store by one of the user’s links', async () => {
  for (const name of ['site', 'system']) mkdirSync(built(name))
  symlinkSync(built('system'), at('profile'))
  for (const link of [`${built('site')}/html`, built('env')]) symlinkSync(at('profile'), link)
  symlinkSync(built('system'), built('alias'))
  for (const [name, target] of Object.entries({ top: '/', up: '..', all: '../.links' }))
    symlinkSync(target, `${built('site')}/${name}`)
  for (const name of ['html', 'top', 'up', 'all'])
    await expect(source(`${built('site')}/${name}`)).rejects.toThrow('leads out of its Nix store')
  const env = { NIX_STORE_DIR: at('store') }
  expect(() => followLinks(built('env'), { env })).toThrow('leads out of its Nix store')
  expect(() => draftOf({ envPath: [built('env')] }, [], false)).toThrow('leads out of its Nix store')
  for (const path of [at('profile'), built('alias')]) expect(followLinks(path, { env })).toBe(built('system'))
})

test('the same holds for a build that `agent get` has written', async () => {
  const copy = at(`copy/nix/store/${'0'.repeat(32)}-got`)
  mkdirSync(at('copy/nix/store'), { recursive: true })
  symlinkSync(at('private/key'), copy)
  await expect(source(copy)).rejects.toThrow('leads out of its Nix store')
})

test('a path is refused if its links cannot be checked', needs('root'), () => {
  mkdirSync(at('closed'), { mode: 0o700 })
  process.seteuid?.(65_534)
  try {
    expect(() => followLinks(at('closed/result'))).toThrow('EACCES')
  } finally {
    process.seteuid?.(0)
  }
})

test('a loop of links is an error', async () => {
  symlinkSync('loop', at('loop'))
  await expect(source(at('loop'))).rejects.toThrow(/too many/)
})
