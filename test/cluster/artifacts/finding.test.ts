/** What a household is told about the things it shares: what they are called, who has them, and why one cannot be fetched. */
import { mkdirSync, readdirSync } from 'node:fs'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { type RealAgent, until } from '../../support/agents.ts'
import { findsNamed, invite, joinWith, Lab, publish, refuses, SOON_MS_MAX, says } from '../members.ts'

let lab: Lab
let nas: RealAgent
let laptop: RealAgent

beforeAll(async () => {
  lab = await Lab.open()
  ;[nas, laptop] = await Promise.all([lab.start({ name: 'nas' }), lab.start({ name: 'laptop' })])
  await says(nas, 'network', 'create', 'home')
  await joinWith(laptop, await invite(nas))
  mkdirSync(lab.path('holidays'))
  lab.file('holidays/beach.jpg', 'sand')
  lab.file('holidays/IMG_12.jpg', 'sea')
  await says(nas, 'publish', lab.path('holidays'))
  await publish(lab, nas, 'notes.pdf', 'first')
  for (const name of ['holidays', 'notes.pdf']) await findsNamed(laptop, name)
})
afterAll(() => lab[Symbol.asyncDispose]())

test('part of a name is found, and a typo gets a suggestion', async () => {
  for (const word of ['days', 'baech']) expect(await says(laptop, 'search', word)).toMatch(/holidays +home/)
  expect(await refuses(laptop, 'get', 'holidsys')).toContain('Did you mean holidays?')
})

test('a folder is found by the whole name of a file in it', async () => {
  for (const word of ['beach.jpg', 'IMG_12.jpg', 'img_12'])
    expect(await says(laptop, 'search', word)).toMatch(/holidays +home/)
  expect(await says(laptop, 'search', 'IMG_13.jpg')).toContain('Nothing found')
})

test('an ambiguous name is listed by machine and age', async () => {
  await publish(lab, laptop, 'notes.pdf', 'second')
  expect(await refuses(laptop, 'get', 'notes.pdf')).toMatch(/laptop\/notes.pdf \(\d+ \w+ ago\), nas\/notes.pdf \(/)
})

test('a machine holds what it has fetched, and not what it has only looked at', async () => {
  expect(await says(laptop, 'show', 'holidays')).toMatch(/Held by +nas$/m)
  expect(await says(nas, 'show', 'holidays')).not.toContain('laptop')
  // Anyone could publish the other spelling later, and would so take the name over.
  expect(await refuses(laptop, 'get', 'Holidays', '--to', lab.path('got'))).toContain('Did you mean holidays?')
  for (const url of ['https://example.org/f?sig=hunter2', 'me:hunter2@example.org/f'])
    expect(await refuses(laptop, 'get', url)).toContain('a URL is not')
  expect(laptop.log.join()).not.toContain('hunter2')
  await says(laptop, 'get', 'holidays', '--to', lab.path('got'))
  expect(readdirSync(lab.path('got/holidays'))).toContain('beach.jpg')
  expect(await says(nas, 'show', 'holidays')).toMatch(/Held by +nas \(this machine\)\n +laptop$/m)
})

test('the only holder is named when it is offline', async () => {
  await lab.end(nas)
  await until(async () => (await laptop.status()).peers.length === 0, { what: 'nas is gone', ms: SOON_MS_MAX })
  expect(await says(laptop, 'show', 'nas/notes.pdf')).toMatch(/Held by +nas \(not connected\)/)
  expect(await refuses(laptop, 'get', 'nas/notes.pdf')).toContain('cannot fetch notes.pdf: nas is offline')
})
