/** Pins in a closed network: several names for the same content, versions, and content that is no longer published. */
import { mkdirSync, readFileSync, utimesSync, writeFileSync } from 'node:fs'
import { afterAll, beforeAll, expect, it, vi } from 'vitest'
import type { PublishResult, SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import type { PinList } from '../../../agent/features/storage/schemas.ts'
import { type RealAgent, until } from '../../support/agents.ts'
import { allSee, invite, joinWith, Lab, refuses, says } from '../members.ts'

let lab: Lab
let nas: RealAgent
let pi: RealAgent
beforeAll(async () => {
  lab = await Lab.open()
  vi.stubEnv('XDG_CACHE_HOME', lab.path('cache'))
  ;[nas, pi] = await Promise.all([lab.start({ name: 'nas' }), lab.start({ name: 'pi' })])
  await nas.client.post('networks', { name: 'home' })
  await joinWith(pi, await invite(nas))
  await allSee([nas, pi], ['nas', 'pi'])
})
afterAll(() => lab?.[Symbol.asyncDispose]())

const pinsOf = async (cid: string) => (await nas.client.get<PinList>('pins')).pins.filter((one) => one.cid === cid)

async function listed(name: string, cid: string | undefined): Promise<void> {
  const found = async () => (await nas.client.get<SearchResult>('search', { q: name })).artifacts[0]?.cid === cid
  await until(found, { what: `${name} is ${cid}` })
}

async function publishAndPin(name: string, text: string): Promise<string> {
  mkdirSync(lab.path('folder'), { recursive: true })
  writeFileSync(lab.path('folder/text'), text)
  // Times are part of the CID.
  for (const path of ['folder/text', 'folder']) utimesSync(lab.path(path), text.length, text.length)
  const { cid } = (await pi.json<PublishResult>('publish', lab.path('folder'), '--name', name)).artifact
  await listed(name, cid)
  await says(nas, 'pin', name)
  return cid
}

it('keeps content until the last of its names is unpinned', async () => {
  const cid = await publishAndPin('archive', 'same')
  expect(await publishAndPin('work', 'same')).toBe(cid)
  await says(nas, 'pin', 'rm', 'work')
  expect(await nas.json('gc', '--all')).toMatchObject({ blobs: 0 })
  expect(await pinsOf(cid)).toMatchObject([{ name: 'archive', missing: 0 }])
})

it('lists and unpins versions as they are typed', async () => {
  const cids = [await publishAndPin('holidays', 'first'), await publishAndPin('holidays', 'second')]
  expect(await refuses(nas, 'pin', 'rm', 'holidays')).toContain('holidays@1 or holidays@2')
  expect(await says(nas, 'pin', 'ls')).toMatch(/^holidays@1 .*\nholidays@2 /m)
  await says(nas, 'pin', 'rm', 'holidays@1')
  expect(await Promise.all(cids.map(pinsOf))).toMatchObject([[], [{ version: 2 }]])
})

it('does not take one publisher’s pin for another’s', async () => {
  const cid = await publishAndPin('notes', 'by pi')
  expect(await refuses(nas, 'pin', 'rm', 'nas/notes')).toContain('Leave out the publisher')
  await says(pi, 'unpublish', 'notes')
  await listed('notes', undefined)
  expect(await refuses(nas, 'get', 'nas/notes')).not.toContain(cid)
  expect(await refuses(nas, 'get', 'pi/notes')).toContain(cid)
  await refuses(nas, 'content', 'nas/notes')
  expect(await pinsOf(cid)).toHaveLength(1)
  await says(nas, 'pin', 'rm', 'pi/notes@1')
  expect(await pinsOf(cid)).toEqual([])
})

it.each([
  ['unpublished', () => says(pi, 'unpublish', 'unpublished')],
  ['revoked', () => says(nas, 'member', 'revoke', 'pi', '-y')],
])('offers the pinned copy by its CID, but never for the name: %s', async (name, withdraw) => {
  const cid = await publishAndPin(name, name)
  await withdraw()
  await listed(name, undefined)
  expect(await refuses(nas, 'get', name, '--to', lab.path('got'))).toContain(`\`agent get ${cid} --network home\``)
  for (const flags of [[], ['--network', 'home']])
    expect(await says(nas, 'get', cid, ...flags, '--to', lab.path('got'))).toMatch(RegExp(`^Got ${name} .* in home:`))
  expect(readFileSync(lab.path(`got/${name}/text`), 'utf8')).toBe(name)
  await says(nas, 'pin', cid)
  expect(await pinsOf(cid)).toMatchObject([{ name, network: 'home', version: 1 }])
})
