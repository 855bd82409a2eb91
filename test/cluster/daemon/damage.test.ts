/** Real members lose their databases, their blobs and single bits, and go on. */
import { hash, randomBytes } from 'node:crypto'
import * as fs from 'node:fs'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { type RealAgent, until } from '../../support/agents.ts'
import { MANIFEST_TYPE, writeImage } from '../../support/images.ts'
import { allSee, findsNamed, invite, joinWith, Lab, publish, says } from '../members.ts'

let lab: Lab
let root: RealAgent
let member: RealAgent
let thief: RealAgent
let nth = 0

const blobsOf = ({ state }: RealAgent) => fs.globSync('blobs/??/*', { cwd: state }).sort()
const warningsOf = async (agent: RealAgent) => (await agent.status()).warnings.map(({ code }) => code)

function remove({ state }: RealAgent, ...patterns: string[]): void {
  for (const name of fs.globSync(patterns, { cwd: state })) fs.rmSync(join(state, name), { recursive: true })
}

function flipBit(path: string): void {
  const bytes = fs.readFileSync(path)
  bytes.writeUInt8(bytes.readUInt8(bytes.length >> 1) ^ 1, bytes.length >> 1)
  fs.writeFileSync(path, bytes)
}

/** Fetches into a new directory, and returns the content of a file there. */
async function got(agent: RealAgent, ref: string, file = ref): Promise<string> {
  const to = lab.path(`got-${nth++}`)
  await says(agent, 'get', ref, '--to', to)
  return fs.readFileSync(join(to, file), 'utf8')
}

beforeAll(async () => {
  lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  ;[root, member, thief] = await Promise.all([start('root'), start('member'), start('thief')])
  await says(root, 'network', 'create', 'home')
  const token = await invite(root, '--uses', '2')
  await Promise.all([joinWith(member, token), joinWith(thief, token)])
  await allSee([root, member], ['member', 'root', 'thief'])
  await lab.end(thief)
  fs.mkdirSync(lab.path('site'))
  lab.file('site/page', 'a page')
  await says(root, 'publish', lab.path('site'))
})
afterAll(() => lab?.[Symbol.asyncDispose]())

describe('a cache', () => {
  test('with flipped bits is fetched again within the same command', async () => {
    const text = randomBytes(300_000).toString('hex')
    await publish(lab, root, 'large', text)
    for (const isSpoiled of [false, true]) {
      for (const name of isSpoiled ? blobsOf(member) : []) flipBit(join(member.state, name))
      expect(await got(member, 'large')).toBe(text)
      expect(await got(member, 'site', 'site/page')).toBe('a page')
    }
    expect(member.logged('blob.lost')).toHaveLength(blobsOf(member).length)
  })

  test('with a flipped bit in a layer is fetched again within the same request', async () => {
    const { config, layers, manifest } = writeImage(lab.path('image'), { layers: [randomBytes(300_000)] })
    const urlOn = async (agent: RealAgent) => `${(await agent.status()).http}/v2/home/app`
    for (const body of [config, ...layers])
      await fetch(`${await urlOn(root)}/blobs/uploads/?digest=sha256:${hash('sha256', body)}`, { method: 'POST', body })
    const headers = { 'content-type': MANIFEST_TYPE }
    await fetch(`${await urlOn(root)}/manifests/1`, { method: 'PUT', body: manifest, headers })
    const url = await urlOn(member)
    await until(async () => (await fetch(`${url}/manifests/1`)).ok, { what: 'the member has the manifest' })
    const digest = hash('sha256', layers[0] ?? '')
    const pulled = async () => hash('sha256', await (await fetch(`${url}/blobs/sha256:${digest}`)).bytes())
    expect(await pulled()).toBe(digest)
    await until(() => blobsOf(member).some((name) => name.endsWith(digest)), { what: 'the layer is stored' })
    flipBit(join(member.state, 'blobs', digest.slice(0, 2), digest))
    expect(await pulled()).toBe(digest)
  })

  test('that is deleted under the agent is filled again', async () => {
    remove(member, 'blobs')
    await says(member, 'publish', lab.path('site'), '--name', 'copy')
    expect(blobsOf(member)).toHaveLength(3)
    remove(member, 'blobs')
    expect(await got(member, 'large')).toHaveLength(600_000)
    await says(member, 'unpublish', 'copy')
  })
})

describe('the machine with the root key', () => {
  test('keeps everything when its databases are damaged after a kill, and when they are deleted', async () => {
    await publish(lab, member, 'theirs', 'pinned')
    await says(root, 'pin', 'theirs')
    await lab.end(member)
    await says(root, 'deny', 'member', 'service:connect web', '--yes')
    await root.run('member', 'revoke', 'thief', '--yes')
    await publish(lab, root, 'note', 'precious')
    const facts = async () => ({
      blobs: blobsOf(root),
      policy: await says(root, 'policy', 'show', '--json'),
      pins: await says(root, 'pin', 'ls', '--json'),
      own: (await root.status()).artifacts.own,
    })
    const before = await facts()

    await root.end('SIGKILL')
    remove(root, 'state.db-*', 'networks/*.db-*')
    for (const name of fs.globSync(['state.db', 'networks/*.db'], { cwd: root.state }))
      fs.writeFileSync(join(root.state, name), 'rubbish')
    root = await lab.restart(root)
    expect(await facts()).toEqual(before)
    expect(await says(root, 'status')).toMatch(/state\.db.*rebuilt\s+from\s+its\s+spare.*state\.db\.damaged-/s)

    await lab.end(root)
    remove(root, 'state.db*', 'networks/*.db*')
    root = await lab.restart(root)
    expect(await facts()).toEqual(before)
    await invite(root)
    // Nobody else has heard of the revocation.
    thief = await lab.restart(thief)
    await until(async () => /revoked/.test((await thief.run('status')).stdout), { what: 'the thief is turned away' })
    await lab.end(thief)
    member = await lab.restart(member)
    await findsNamed(member, 'note')
    expect(await got(member, 'note')).toBe('precious')
  })

  test('repairs damage that it meets while running', async () => {
    const path = join(root.state, 'state.db')
    {
      using db = new DatabaseSync(path, { timeout: 10_000, defensive: false })
      db.exec("PRAGMA writable_schema = ON; UPDATE sqlite_schema SET rootpage = 1000000 WHERE name = 'invitations'")
      db.exec(`PRAGMA schema_version = ${Number(db.prepare('PRAGMA schema_version').get()?.schema_version) + 1}`)
    }
    await root.run('invite')
    await until(() => root.logged('agent.started').length === 2, { what: () => root.log.join('\n') })
    expect(root.logged('database.damaged')).toMatchObject([{ file: path }])
    await invite(root)
  })

  test('gets its network and its publications back when the spares are lost too', async () => {
    await lab.end(root)
    const blobs = blobsOf(root)
    remove(root, 'state.*', 'networks/*.db*', 'networks/*.spare*')
    root = await lab.restart(root)
    expect(blobsOf(root)).toEqual(blobs)
    expect(await warningsOf(root)).toContain('database.lost')
    member = await lab.restart(member)
    await until(async () => (await root.status()).artifacts.own === 3, {
      what: 'the member has handed its records back',
    })
    await says(member, 'gc', '--all')
    expect(await got(member, 'site', 'site/page')).toBe('a page')
    expect(await says(root, 'policy', 'show')).toContain('service:connect web')
    await invite(root)
  })
})

test('another member that has lost the spares too deletes nothing, and can join again', async () => {
  await lab.end(member)
  const blobs = blobsOf(member)
  remove(member, 'state.*')
  member = await lab.restart(member)
  expect(await says(member, 'status')).toMatch(/agent\s+join/)
  member = await lab.restart(member)
  expect(blobsOf(member)).toEqual(blobs)
  await joinWith(member, await invite(root, '--name', 'member'))
  await says(root, 'gc', '--all')
  expect(await got(root, 'theirs')).toBe('pinned')
})
