/** What `agent publish` keeps to itself, and taking a version back. */
import * as fs from 'node:fs'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { FolderResult } from '../../../agent/features/artifacts/folders/schemas.ts'
import type { History } from '../../../agent/features/artifacts/schemas.ts'
import { type RealAgent, until } from '../../support/agents.ts'
import { allSee, filesWith, invite, joinWith, Lab, refuses, says } from '../members.ts'

const SECRET = 'PASSWORD=hunter2-hunter2'

let lab: Lab
let a: RealAgent
let b: RealAgent
const filesIn = (name: string) => fs.readdirSync(lab.path(name), { recursive: true, encoding: 'utf8' }).sort()
const versionsOn = async (agent: RealAgent, name: string) =>
  (await agent.json<History>('history', name)).versions.map(({ version }) => version)

beforeAll(async () => {
  lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  ;[a, b] = await Promise.all([start('a'), start('b')])
  await says(a, 'network', 'create', 'home')
  await joinWith(b, await invite(a))
  await allSee([a, b], ['a', 'b'])
})
afterAll(() => lab?.[Symbol.asyncDispose]())

test('a folder goes without its secrets, and the version that had them can be withdrawn', async () => {
  fs.mkdirSync(lab.path('site/.git'), { recursive: true })
  for (const name of ['index.html', '.git/config', 'debug.log']) lab.file(`site/${name}`, name)
  lab.file('site/.env', SECRET)
  const first = await a.json<FolderResult>('publish', lab.path('site'), '--with-secrets')
  await says(b, 'get', 'site', '--to', lab.path('mirror'))
  expect(filesWith(join(b.state, 'blobs'), { SECRET })).toHaveLength(1)
  lab.file('mirror/site/.env.local', 'the mirror’s own')

  lab.file('site/.undernetignore', '*.log\r\n')
  const { stdout, stderr } = await a.run('publish', lab.path('site'))
  for (const named of ['Left out .env:', 'Left out .git:', 'Left out debug.log: listed in .undernetignore'])
    expect(stderr).toContain(named)
  expect(stdout).toMatch(/Removed 3 files \(\.env, .*earlier versions still have.*agent unpublish site --earlier/s)
  await says(b, 'get', 'site', '--to', lab.path('mirror'), '--update')
  expect(filesIn('mirror/site')).toEqual(['.env.local', '.undernetignore', 'index.html'])

  expect(await refuses(a, 'unpublish', 'site@2')).toContain('is the current version')
  expect(await refuses(b, 'unpublish', 'site@1')).toContain('the machine that published it')
  expect(await says(a, 'unpublish', 'site@1')).toContain('Withdrawn: site@1')
  expect(filesWith(join(a.state, 'blobs'), { SECRET })).toEqual([])
  const digests = () => fs.globSync('blobs/??/*', { cwd: b.state }).length
  // The manifest, its page, and the pack with both files.
  await until(() => digests() === 3, { what: () => `b keeps the blobs of the current version alone: ${digests()}` })
  expect(filesWith(join(b.state, 'blobs'), { SECRET })).toEqual([])
  expect(await refuses(b, 'get', 'site@1', '--to', lab.path('old'))).toContain('has no version 1')
  await refuses(b, 'get', first.artifact.cid, '--to', lab.path('old'))

  lab.file('site/more', 'more')
  await says(a, 'publish', lab.path('site'))
  expect(await versionsOn(a, 'site')).toEqual([3, 2])
  await says(b, 'get', 'site@2', '--to', lab.path('old'))
  expect(await says(a, 'unpublish', 'site', '--earlier')).toContain('Withdrawn: site@2')
  await says(b, 'get', 'site', '--to', lab.path('new'))
  expect(filesIn('new/site')).toEqual(['.undernetignore', 'index.html', 'more'])
})

test('a single file stays executable, in each version that was', async () => {
  const isExecutable = (name: string) => (fs.statSync(lab.path(name)).mode & 0o100) !== 0
  fs.chmodSync(lab.file('tool', 'one'), 0o755)
  await says(a, 'publish', lab.path('tool'))
  await says(b, 'get', 'tool', '--to', lab.path('bin'))
  fs.chmodSync(lab.file('tool', 'two'), 0o644)
  await says(a, 'publish', lab.path('tool'))
  await says(b, 'get', 'tool', '--to', lab.path('second'), '--update')
  await says(b, 'get', 'tool@1', '--to', lab.path('first'))
  expect(['bin/tool', 'first/tool', 'second/tool'].map(isExecutable)).toEqual([true, true, false])
  fs.chmodSync(lab.path('tool'), 0o755)
  await says(a, 'publish', lab.path('tool'))
  await says(b, 'get', 'tool', '--to', lab.path('second'), '--update')
  expect(isExecutable('second/tool')).toBe(true)
})

test('file names stay out of the record while a member may not fetch', async () => {
  expect(await says(a, 'search', 'index')).toContain('site')
  await says(a, 'deny', 'b', 'content:fetch', '--yes')
  lab.file('site/divorce.pdf', 'papers')
  expect(await says(a, 'publish', lab.path('site'))).toContain('some members may not fetch')
  await until(async () => (await versionsOn(b, 'site'))[0] === 4, { what: 'b has the record' })
  expect(filesWith(join(b.state, 'networks'), { word: 'divorce' })).toEqual([])
})
