/** Unmodified restic backs up from one member to another. */
import { createHash, randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { globSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { type IncomingMessage, type RequestOptions, request } from 'node:http'
import { buffer } from 'node:stream/consumers'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { freePort, type RealAgent, run, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { connectAs, NOBODY } from '../../support/users.ts'
import { allSee, invite, joinWith, Lab, says } from '../members.ts'

const MIB = 2 ** 20
let lab: Lab
let nas: RealAgent
let laptop: RealAgent
let onLaptop: string
let onNas: string

const restic = (repository: string, ...args: string[]) =>
  run('restic', ['--no-cache', '-r', repository, ...args], { RESTIC_PASSWORD: 'secret' })
const digestOf = (bytes: Uint8Array) => createHash('sha256').update(bytes).digest('hex')

async function succeeds(repository: string, ...args: string[]): Promise<void> {
  const { code, stderr } = await restic(repository, ...args)
  expect({ code, stderr }).toEqual({ code: 0, stderr: '' })
}

async function ask(url: string, options: RequestOptions = {}, body?: Uint8Array) {
  const [response] = (await once(request(url, options).end(body), 'response')) as [IncomingMessage]
  return { status: response.statusCode, reason: response.statusMessage, body: await buffer(response) }
}

async function setQuota(quota: string): Promise<void> {
  writeFileSync(lab.path('nas.toml'), `restic_quota = "${quota}"`)
  await nas.client.post('config/reload', {})
}

describe('restic', needs('restic'), () => {
  beforeAll(async () => {
    lab = await Lab.open()
    const [first, second] = [`127.0.0.1:${await freePort()}`, `127.0.0.1:${await freePort()}`]
    onNas = `http://${first}/restic/nas/laptop`
    onLaptop = `http://${second}/restic/nas/laptop`
    ;[nas, laptop] = await Promise.all([
      lab.start({ name: 'nas', loopback: { http: first }, flags: ['--config', lab.file('nas.toml', '')] }),
      lab.start({ name: 'laptop', loopback: { http: second } }),
    ])
    await nas.client.post('networks', { name: 'home' })
    await joinWith(laptop, await invite(nas))
    await allSee([nas, laptop], ['nas', 'laptop'])
  })
  afterAll(() => lab[Symbol.asyncDispose]())

  it('needs room and a grant, and says so', async () => {
    expect((await restic(`rest:${onLaptop}`, 'snapshots')).stderr).toContain('nas keeps no backups. Set restic_quota')
    await setQuota('16MiB')
    const { reason = '' } = await ask(`${onLaptop}/config`)
    await says(nas, ...(/`agent (allow [^`]*)`/.exec(reason)?.[1] ?? '').split(' '))
    expect((await ask(`${onLaptop}/config`)).status).toBe(404)
    expect((await ask(`${onLaptop}-2/keys/`)).status).toBe(403)
    expect((await ask(`${onNas}/config`, { method: 'DELETE' })).status).toBe(403)
    const mistyped = await ask(`${onLaptop.replace('nas', 'pi')}/keys/`)
    expect(mistyped).toMatchObject({ status: 403, reason: expect.stringContaining('no member is called pi') })
  })

  it('serves neither other users nor web pages', needs('root'), async () => {
    const socket = await connectAs(NOBODY, { hostname: '127.0.0.1', port: Number(new URL(onLaptop).port) })
    expect((await ask(`${onLaptop}/keys/`, { createConnection: () => socket })).reason).toContain('has no rights')
    for (const headers of [{ origin: 'https://example.org' }, { 'sec-fetch-mode': 'navigate' }])
      expect((await ask(`${onLaptop}/keys/`, { headers })).status).toBe(403)
  })

  it('verifies objects, serves ranges, and refuses what exceeds the quota', async () => {
    const bytes = randomBytes(9 * MIB)
    const url = `${onLaptop}/data/${digestOf(bytes)}`
    expect((await ask(url, { method: 'POST' }, bytes.subarray(1))).status).toBe(400)
    expect((await ask(url, { method: 'POST' }, bytes)).status).toBe(200)
    const range = (range: string) => ask(url, { headers: { range } })
    expect(await range('bytes=5000000-5000009')).toMatchObject({ status: 206, body: bytes.subarray(5e6, 5e6 + 10) })
    expect((await range('bytes=99999999-')).status).toBe(416)
    const refused = await ask(`${onLaptop}/data/${'0'.repeat(64)}`, { method: 'POST' }, bytes)
    expect(refused).toMatchObject({ status: 507, reason: expect.stringContaining('nas has no room') })
    expect(await says(nas, 'status')).toContain('a backup did not fit')
    expect((await ask(url, { method: 'DELETE' })).status).toBe(200)
  })

  it('backs up, prunes and restores, and another member can be given the repository', async () => {
    const photo = randomBytes(5 * MIB)
    mkdirSync(lab.path('files'))
    await succeeds(`rest:${onLaptop}`, 'init')
    for (const bytes of [randomBytes(10 * MIB), photo]) {
      writeFileSync(lab.path('files/photo'), bytes)
      await succeeds(`rest:${onLaptop}`, 'backup', lab.path('files'))
    }
    const warnings = async () => (await nas.status()).warnings.map(({ code }) => code)
    expect(await warnings()).toContain('restic.full')
    await nas.client.post('gc', { all: true })
    await succeeds(`rest:${onLaptop}`, 'forget', '--keep-last', '1', '--prune', '--max-repack-size', '0')
    expect(await warnings()).not.toContain('restic.full')
    await succeeds(`rest:${onLaptop}`, 'restore', 'latest', '--target', lab.path('restored'))
    expect(readFileSync(lab.path(`restored/${lab.path('files/photo')}`)).equals(photo)).toBe(true)
    await says(nas, 'allow', 'nas', 'restic:use', 'laptop')
    expect((await ask(`${onNas}/config`)).body).toEqual((await ask(`${onLaptop}/config`)).body)
    // No agent is needed to read it.
    await succeeds(globSync(`${nas.state}/restic/*/laptop`)[0] ?? '', 'check', '--read-data')
  })

  it('cuts an upload when the grant goes', async () => {
    const upload = request(`${onLaptop}/data/${'0'.repeat(64)}`, { method: 'POST', headers: { 'content-length': MIB } })
    const answered = once(upload, 'response')
    upload.write('x')
    const arriving = () => readdirSync(`${nas.state}/restic/arriving`).length
    await until(() => arriving() === 1, { what: 'the upload' })
    await says(nas, 'deny', 'laptop', 'restic:use', 'laptop')
    expect((await answered)[0].statusCode).toBe(503)
    upload.destroy()
    await until(() => arriving() === 0, { what: 'the cleanup' })
  })

  it('tells a revoked machine that it is the one that is out', async () => {
    await says(nas, 'member', 'revoke', 'laptop', '--yes')
    await until(async () => (await ask(`${onLaptop}/config`)).reason?.includes('this machine was revoked from home'), {
      what: 'the explanation',
    })
  })
})
