/**
 * The room that content takes, by the commands that people type: what is pinned stays whatever happens, what nothing needs is freed, and the
 * upload rate that is configured holds, and changes without a restart. Transfers can be watched, paused and cancelled.
 */

import { randomBytes } from 'node:crypto'
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { gzipSync } from 'node:zlib'
import { afterAll, beforeAll, describe, expect, it, vi } from 'vitest'
import type { PublishResult, SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import type { Status } from '../../../agent/features/status/schemas.ts'
import type { ContentList, GcResult, PinList, PinView } from '../../../agent/features/storage/schemas.ts'
import type { Transfer, TransferList } from '../../../agent/features/transfers/schemas.ts'
import type { Uptime } from '../../../agent/features/uptime/schemas.ts'
import { pattern } from '../../protocols/pieces/pattern.ts'
import { Bundle, freePort, RealAgent, run, until } from '../../support/agents.ts'
import { copy, imageAt, skopeo, writeImage } from '../../support/images.ts'
import { needs } from '../../support/needs.ts'
import { seededBytes } from '../../support/seeded-bytes.ts'
import { allSee, findsNamed, invite, joinWith, Lab, refuses, says } from '../members.ts'

const MIB = 2 ** 20

let bundle: Bundle
let directory: string
beforeAll(async () => {
  bundle = await Bundle.build()
  directory = mkdtempSync(join(tmpdir(), 'undernet-room-'))
})
afterAll(() => {
  bundle?.[Symbol.dispose]()
  if (directory) rmSync(directory, { recursive: true, force: true })
})

function fileOf(name: string, sizeBytes: number, seed: number): string {
  const path = join(directory, name)
  writeFileSync(path, pattern(sizeBytes, seed))
  return path
}

const start = (name: string, options: Partial<Parameters<typeof RealAgent.start>[0]> = {}) =>
  RealAgent.start({ name, entry: bundle.entry, env: bundle.env, ...options })

async function finds(who: RealAgent, words: string): Promise<void> {
  await until(async () => (await who.client.get<SearchResult>('search', { q: words })).artifacts.length > 0, {
    what: `${who.name} finds ${words}`,
  })
}

describe('pins', () => {
  it('bring an artifact here, and keep it through restarts, gc, a full quota and its publisher’s change of mind', async () => {
    await using a = await start('a')
    const folder = join(directory, 'wiki')
    mkdirSync(folder)
    // Five blocks. With the manifest and its page, the folder has seven parts.
    writeFileSync(join(folder, 'page'), seededBytes(3 * MIB))
    await a.json<PublishResult>('publish', folder, '--name', 'wiki')
    await a.json<PublishResult>('publish', fileOf('notes', 2 * MIB, 2), '--name', 'notes')
    const state = mkdtempSync(join(tmpdir(), 'undernet-room-b-'))
    const options = { state, bootstrap: [await a.address()], flags: ['--quota', '6MiB'] }
    {
      await using b = await start('b', options)
      await finds(b, 'notes')
      await finds(b, 'wiki')
      await b.json('get', 'notes', '--to', join(directory, 'got'))
      const pin = await b.json<PinView>('pin', 'wiki')
      expect(pin).toMatchObject({ name: 'wiki', network: 'open', type: 'folder', parts: 7, missing: 0 })
      const { items } = await b.json<ContentList>('content')
      expect(items.map(({ what, reasons }) => [what, reasons.map(({ why }) => why).sort()])).toEqual([
        ['wiki/', ['fetched', 'pinned']],
        ['notes', ['fetched']],
      ])
      expect(items[0]?.sizeBytes).toBeGreaterThan(3 * MIB)
    }
    {
      await using b = await start('b', options)
      expect((await b.json<PinList>('pins')).pins).toMatchObject([{ name: 'wiki', missing: 0 }])
      await a.json('unpublish', 'wiki')
      const would = await b.json<GcResult>('gc', '--all', '--dry-run')
      expect(would).toMatchObject({ blobs: 1, bytes: 2 * MIB, freed: [{ what: 'notes' }] })
      expect(await b.json<GcResult>('gc', '--all')).toMatchObject({ blobs: 1, dryRun: false })
      const { items } = await b.json<ContentList>('content', 'wiki')
      expect(items.map(({ place }) => place)).toEqual(Array(7).fill('blobs'))
      expect(
        (await b.run('publish', '--network', 'open', fileOf('large', 4 * MIB, 3), '--name', 'large')).stderr,
      ).toContain('no room for')
      expect(await b.json('pin', 'show', 'wiki')).toMatchObject({ name: 'wiki' })
      await b.json('pin', 'rm', 'wiki')
      expect(await b.json<GcResult>('gc', '--all')).toMatchObject({ blobs: 7, freed: [{ what: 'wiki/' }] })
      expect((await b.json<ContentList>('content')).items).toEqual([])
    }
    const served = await a.json<ContentList>('content', '--sort', 'served')
    expect(served.items[0]).toMatchObject({ what: 'notes', served: { times: 1, bytes: 2 * MIB } })
    expect(served.items[0]?.reasons).toMatchObject([{ why: 'published', name: 'notes', network: 'open' }])
    rmSync(state, { recursive: true, force: true })
  })
})

describe('the upload rate', () => {
  it('holds, and is lifted by SIGHUP', async () => {
    const file = join(directory, 'agent.toml')
    writeFileSync(file, 'upload_rate = "1MiB"\n')
    await using a = await start('a', { flags: ['--config', file] })
    await a.json('publish', fileOf('slow', 3 * MIB, 4), '--name', 'slow')
    await a.json('publish', fileOf('fast', 3 * MIB, 5), '--name', 'fast')
    await using b = await start('b', { bootstrap: [await a.address()] })
    await finds(b, 'slow')
    await finds(b, 'fast')
    const seconds = async (name: string) => {
      const begunMs = performance.now()
      await b.json('get', name, '--to', join(directory, 'here'))
      return (performance.now() - begunMs) / 1_000
    }
    const slow = await seconds('slow')
    expect(slow).toBeGreaterThan(2)
    writeFileSync(file, 'upload_rate = "off"\n')
    process.kill(a.pid, 'SIGHUP')
    await until(() => a.logged('config.reloaded').length > 0, { what: 'the configuration is read again' })
    expect(a.logged('config.reloaded')[0]).toMatchObject({ changed: ['upload_rate'], needRestart: [] })
    expect(await seconds('fast')).toBeLessThan(slow)
    expect((await a.client.get<Status>('status')).content.servedBytes).toBe(6 * MIB)
  })
})

describe('transfers', () => {
  let lab: Lab
  let nas: RealAgent
  let pi: RealAgent
  let laptop: RealAgent
  beforeAll(async () => {
    lab = await Lab.open()
    vi.stubEnv('XDG_CACHE_HOME', lab.path('cache'))
    const slow = (name: string) => lab.start({ name, env: { UNDERNET_UPLOAD_RATE: '1MiB' } })
    ;[nas, pi, laptop] = await Promise.all([slow('nas'), slow('pi'), lab.start({ name: 'laptop' })])
    await nas.client.post('networks', { name: 'home' })
    for (const one of [pi, laptop]) await joinWith(one, await invite(nas))
    await allSee([nas, pi, laptop], ['nas', 'pi', 'laptop'])
  })
  afterAll(() => lab?.[Symbol.asyncDispose]())

  const listOf = async (who: RealAgent) => (await who.client.get<TransferList>('transfers')).transfers
  const shows = (who: RealAgent, name: string, is: (transfer: Transfer) => boolean) =>
    until(async () => (await listOf(who)).find((one) => one.name === name && is(one)), { what: `${name} is listed` })
  const sentBytes = async () => (await nas.status()).content.servedBytes + (await pi.status()).content.servedBytes

  it('show both sources of a file, and stop them for a pause', async () => {
    const film = fileOf('film', 24 * MIB, 6)
    for (const one of [nas, pi]) await one.json('publish', film)
    await findsNamed(laptop, 'film')
    await until(async () => (await says(laptop, 'show', 'nas/film')).includes('pi'), { what: 'both are known' })
    const getting = laptop.run('get', 'nas/film', '--to', lab.path('got'))
    const running = await shows(laptop, 'film', ({ peers }) => peers.filter((one) => one.bytes > MIB).length === 2)
    expect(running).toMatchObject({ direction: 'in', network: 'home', state: 'running', totalBytes: 24 * MIB })
    expect(new Set(running.peers.map(({ name }) => name))).toEqual(new Set(['nas', 'pi']))
    for (const { bytesPerSecond } of running.peers) expect(bytesPerSecond / MIB).toSatisfy((n) => n > 0.1 && n < 2)
    expect(running.secondsLeft).toBeGreaterThan(3)
    expect(await listOf(pi)).toMatchObject([{ direction: 'out', name: 'film', peers: [{ name: 'laptop' }] }])

    expect(await says(laptop, 'transfers', 'pause', running.id)).toContain('Paused film at')
    expect(await says(laptop, 'transfers')).toMatch(/↓ film +█*░+ 24.0 MiB +paused +from (nas, pi|pi, nas)/)
    const before = await sentBytes()
    // An upload ends after ten seconds of silence, which is longer than a fetch waits for a silent peer.
    for (const one of [nas, pi]) await shows(one, 'film', ({ state }) => state === 'done')
    expect((await sentBytes()) - before, 'only what was on its way').toBeLessThan(2 * MIB)
    expect(await listOf(laptop)).toMatchObject([{ state: 'paused', bytesPerSecond: 0, secondsLeft: null }])

    await says(laptop, 'transfers', 'resume', running.id)
    expect(await getting).toMatchObject({ code: 0 })
    expect(readFileSync(lab.path('got/film')).equals(readFileSync(film))).toBe(true)
    expect(await listOf(laptop)).toMatchObject([{ id: running.id, state: 'done', doneBytes: 24 * MIB }])
    expect(await sentBytes()).toBeLessThan(30 * MIB)
    expect(await refuses(laptop, 'transfers', 'pause', running.id)).toContain('it has ended')
  })

  it('show a folder as one row, which can be cancelled from another machine and fetched again', async () => {
    mkdirSync(lab.path('photos'))
    for (let nth = 0; nth < 100; nth++) writeFileSync(lab.path(`photos/${nth}.jpg`), pattern(100_000, 10 + nth))
    await nas.json('publish', lab.path('photos'))
    await says(nas, 'allow', 'nas', 'api:admin')
    await findsNamed(laptop, 'photos')
    const getting = laptop.run('get', 'photos', '--to', lab.path('got'))
    const { id, totalBytes } = await shows(laptop, 'photos', ({ doneBytes }) => doneBytes > 0)
    await laptop.client.post(`transfers/${id}/pause`, {})
    expect(totalBytes).toBe(10_000_000)
    await shows(nas, 'photos', ({ direction }) => direction === 'out')
    await says(nas, '--on', 'laptop', 'transfers', 'cancel', id)
    expect(await getting).toMatchObject({
      code: 1,
      stderr: expect.stringContaining('download of photos was cancelled'),
    })

    await says(laptop, 'get', 'photos', '--to', lab.path('got'))
    expect((await listOf(laptop)).filter(({ name }) => name === 'photos')).toMatchObject([
      { state: 'done', doneBytes: 10_000_000 },
      { id, state: 'cancelled' },
    ])
  })

  it('show an image as one row, and end the pull when it is cancelled', needs('skopeo'), async () => {
    const { directory: image } = writeImage(lab.path('image'), {
      layers: [8, 8].map((size) => gzipSync(randomBytes(size * MIB))),
    })
    const at = async (who: RealAgent) => imageAt((await who.status()).http ?? '', 'home/app:1')
    await copy(`oci:${image}`, await at(nas))
    await until(async () => (await says(laptop, 'image', 'ls')).includes('app'), { what: 'laptop knows the image' })
    const pulling = skopeo(
      'copy',
      '--src-tls-verify=false',
      '--retry-times=3',
      await at(laptop),
      `oci:${lab.path('pulled')}`,
    )
    const { id } = await shows(laptop, 'app (image)', (one) => one.doneBytes > MIB && (one.totalBytes ?? 0) > 16 * MIB)
    await laptop.client.delete(`transfers/${id}`)
    expect(await pulling).toMatchObject({ code: 1 })
    expect((await listOf(laptop)).filter(({ name }) => name === 'app (image)')).toMatchObject([{ state: 'cancelled' }])
  })

  it('appear in agent top, beside services whose day survives a restart', async () => {
    const port = await freePort()
    await using _web = createServer((socket) => socket.destroy()).listen(port, '127.0.0.1')
    await says(nas, 'allow', 'everyone', 'service:offer', 'web')
    await until(async () => (await pi.run('service', 'add', 'web', String(port))).code === 0, { what: 'pi may offer' })
    const web = async () => (await laptop.client.get<Uptime>('uptime')).services[0]
    await until(async () => (await web())?.availability === 1, { what: 'web is up' })
    const well = await says(nas, '--on', 'laptop', 'top')
    for (const line of [/^pi +direct/m, /^↓ photos +9.5 MiB +done +from nas/m, /^web\.home +up +·{22}[·█]█ +100%/m])
      expect(well).toMatch(line)

    await lab.end(pi)
    const { changedAt } = await until(async () => ((await web())?.changedAt ? await web() : undefined), {
      what: 'web goes down',
    })
    const command = [...lab.command, 'top', '--socket', laptop.socket].join(' ')
    const typed = `(until grep -qs quits "$SEEN"; do sleep 0.1; done; printf q) | script -qefc 'stty cols 80 rows 24; ${command}' "$SEEN"`
    const { code, stdout } = await run('sh', ['-c', typed], { ...lab.env, SEEN: lab.path('seen') })
    expect(code).toBe(0)
    expect(stdout).toContain('laptop: web is down: pi is offline')
    expect(stdout.slice(stdout.indexOf('\x1b[?1049h'))).toMatch(/pi is offline.*\[\?25h.\[\?1049l$/s)

    laptop = await lab.restart(laptop)
    const { services, traffic } = await laptop.client.get<Uptime>('uptime')
    expect(services).toMatchObject([{ network: 'home', name: 'web', changedAt }])
    expect(services[0]?.availability).toSatisfy((share) => share > 0 && share < 1)
    expect(traffic?.inBytes.reduce((sum, bytes) => sum + bytes)).toBeGreaterThan(33 * MIB)
  })
})
