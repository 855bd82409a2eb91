/** Updates of files and folders between real agents send only what has changed, and leave each receiver with a copy to serve. */
import { spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import * as fs from 'node:fs'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished, vi } from 'vitest'
import { type RealAgent, run } from '../../support/agents.ts'
import { seededBytes } from '../../support/seeded-bytes.ts'
import { invite, joinWith, Lab, says } from '../members.ts'

const FILES = 1_500
const data = seededBytes(8_000_000)

let lab: Lab
let nas: RealAgent
let laptop: RealAgent
let pi: RealAgent
beforeAll(async () => {
  lab = await Lab.open()
  vi.stubEnv('XDG_CACHE_HOME', lab.path('cache'))
  ;[nas, laptop, pi] = await Promise.all(['nas', 'laptop', 'pi'].map((name) => lab.start({ name })))
  await says(nas, 'network', 'create', 'home')
  for (const member of [laptop, pi]) await joinWith(member, await invite(nas))
})
afterAll(() => lab?.[Symbol.asyncDispose]())

/** Three megabytes of small files, and five in one file. `salt` keeps folders from sharing blobs. */
function create(name, salt) {
  const bytes = data.map((byte) => byte ^ salt)
  fs.mkdirSync(lab.path(name))
  for (let nth = 0; nth < FILES; nth++)
    fs.writeFileSync(lab.path(`${name}/${nth}`), bytes.subarray(2_000 * nth, 2_000 * (nth + 1)))
  fs.writeFileSync(lab.path(`${name}/large`), bytes.subarray(2_000 * FILES))
}

/** Touches every pack and every block. */
function edit(name) {
  for (let nth = 0; nth < FILES; nth += 150) fs.appendFileSync(lab.path(`${name}/${nth}`), 'edited')
  const large = fs.readFileSync(lab.path(`${name}/large`))
  const parts = Array.from({ length: 10 }, (_, nth) => large.subarray(500_000 * nth, 500_000 * (nth + 1)))
  fs.writeFileSync(lab.path(`${name}/large`), Buffer.concat(parts.flatMap((part) => [Buffer.from('new'), part])))
}

async function knows(agent, name, version) {
  const versions = async () => (await agent.client.get('history', { ref: name })).versions.length
  await expect.poll(() => versions().catch(() => 0)).toBeGreaterThanOrEqual(version)
}

/** The bytes of content that the command makes its agent receive. */
async function cost(agent, ...args) {
  const before = (await agent.status()).content.fetchedBytes
  await says(agent, ...args)
  return (await agent.status()).content.fetchedBytes - before
}

async function expectSame(name, to) {
  expect((await run('diff', ['-rq', lab.path(name), join(to, name)])).code).toBe(0)
}

it('sends differences from a folder that is served in place, whose old bytes are gone', async () => {
  create('live', 1)
  const follow = [...lab.command.slice(1), 'publish', lab.path('live'), '--follow', '--socket', nas.socket]
  const publisher = spawn(process.execPath, follow, { env: { ...process.env, ...lab.env }, stdio: 'ignore' })
  onTestFinished(() => void publisher.kill('SIGKILL'))
  await knows(laptop, 'live', 1)
  const get = ['get', 'live', '--to', lab.path('got'), '--update']
  await says(laptop, ...get)
  // All edits make one version.
  publisher.kill('SIGSTOP')
  edit('live')
  publisher.kill('SIGCONT')
  await knows(laptop, 'live', 2)
  expect(await cost(laptop, ...get)).toBeLessThan(200_000)
  await expectSame('live', lab.path('got'))
})

it('sends a single file as a difference, and gives that up for a large one that has nothing in common', async () => {
  const get = ['get', 'disk.img', '--to', lab.path('got'), '--update']
  const versions = [data, Buffer.concat([Buffer.from('new'), data]), randomBytes(24_000_000)]
  const costs = []
  for (const [at, bytes] of versions.entries()) {
    fs.writeFileSync(lab.path('disk.img'), bytes)
    await says(nas, 'publish', lab.path('disk.img'))
    await knows(laptop, 'disk.img', at + 1)
    costs.push(await cost(laptop, ...get))
    expect(fs.readFileSync(lab.path('got/disk.img')).equals(bytes)).toBe(true)
  }
  expect(costs[1]).toBeLessThan(20_000)
  expect((await laptop.status()).warnings.map(({ code }) => code)).not.toContain('peer.fault')
})

it('tells no checksums to a publisher that may not fetch', async () => {
  await says(nas, 'deny', 'pi', 'content:fetch', '--yes')
  await expect.poll(async () => await says(laptop, 'policy', 'show')).toBe(await says(nas, 'policy', 'show'))
  const bytes = data.subarray(0, 100_000)
  for (const version of [1, 2]) {
    fs.writeFileSync(lab.path('report'), Buffer.concat([bytes, Buffer.of(version)]))
    await says(pi, 'publish', lab.path('report'))
    await knows(laptop, 'report', version)
    expect(await cost(laptop, 'get', 'report', '--to', lab.path('got'), '--update')).toBe(100_001)
  }
  await says(nas, 'policy', 'undo', '--yes')
})

it('sends differences to `get` and `pin`, and the result is served on when the publisher is gone', async () => {
  create('docs', 2)
  await says(nas, 'publish', lab.path('docs'))
  expect((await nas.status()).content.blobs).toBeLessThan(50)
  for (const member of [laptop, pi]) await knows(member, 'docs', 1)
  const get = ['get', 'docs', '--to', lab.path('got'), '--update']
  await says(laptop, ...get)
  await says(pi, 'pin', 'docs')
  edit('docs')
  await says(nas, 'publish', lab.path('docs'))
  for (const member of [laptop, pi]) await knows(member, 'docs', 2)
  expect(await cost(laptop, ...get)).toBeLessThan(200_000)
  await expectSame('docs', lab.path('got'))

  // The mirror needs no content for this, but the packs change.
  fs.mkdirSync(lab.path('docs/moved'))
  for (let nth = 100; nth < 400; nth++) fs.renameSync(lab.path(`docs/${nth}`), lab.path(`docs/moved/${nth}`))
  fs.rmSync(lab.path('docs/777'))
  await says(nas, 'publish', lab.path('docs'))
  for (const member of [laptop, pi]) await knows(member, 'docs', 3)
  expect(await cost(laptop, ...get)).toBeLessThan(600_000)

  await nas.end('SIGTERM')
  laptop = await lab.restart(laptop)
  const { peerId } = await laptop.status()
  await expect.poll(async () => (await pi.status()).peers.map((one) => one.peerId)).toEqual([peerId])
  expect(await cost(pi, 'pin', 'docs')).toBeLessThan(800_000)
  expect(await cost(pi, 'get', 'docs', '--to', lab.path('on-pi'))).toBe(0)
  await expectSame('docs', lab.path('on-pi'))
})
