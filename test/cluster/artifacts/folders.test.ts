/** Folders between two real agents: attributes, versions, updates, serving in place, and following. */
import { spawn } from 'node:child_process'
import { hash, randomBytes } from 'node:crypto'
import { once } from 'node:events'
import * as fs from 'node:fs'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, vi } from 'vitest'
import { Notes } from '../../../agent/features/artifacts/folders/commands/notes.ts'
import type { FolderResult } from '../../../agent/features/artifacts/folders/schemas.ts'
import type {
  FetchedArtifact,
  History,
  PublishResult,
  SearchResult,
} from '../../../agent/features/artifacts/schemas.ts'
import { layoutNar } from '../../../protocols/nar/write.ts'
import { run as type } from '../../agent/tools/cli/capture.ts'
import { type RealAgent, run, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { seededBytes } from '../../support/seeded-bytes.ts'
import { findsNamed, invite, joinWith, Lab, refuses, says } from '../members.ts'

const MIB = 2 ** 20

let lab: Lab
let nas: RealAgent
let laptop: RealAgent
let to: string
beforeAll(async () => {
  lab = await Lab.open()
  vi.stubEnv('XDG_CACHE_HOME', lab.path('cache'))
  to = lab.path('got')
  const start = (name: string) => lab.start({ name, env: { UNDERNET_QUOTA: '8MiB' } })
  ;[nas, laptop] = await Promise.all([start('nas'), start('laptop')])
  await says(nas, 'network', 'create', 'home')
  await joinWith(laptop, await invite(nas))
})
afterAll(() => lab?.[Symbol.asyncDispose]())

function write(folder: string, files: Record<string, string | Uint8Array>): string {
  for (const [name, content] of Object.entries(files)) {
    fs.mkdirSync(dirname(join(folder, name)), { recursive: true })
    fs.writeFileSync(join(folder, name), content)
  }
  return folder
}

const textOf = (path: string) => fs.readFileSync(join(to, path), 'utf8')
const isMirrored = async (name: string) =>
  (await run('diff', ['-r', '--no-dereference', lab.path(name), join(to, name)])).code === 0

/** Publishes on nas, and waits until laptop knows. */
async function publish(path: string): Promise<FolderResult> {
  const result = await nas.json<FolderResult>('publish', path)
  const { name, cid } = result.artifact
  await findsNamed(laptop, name)
  await until(async () => (await laptop.client.get<History>('history', { ref: name })).versions[0]?.cid === cid, {
    what: 'laptop knows the version',
  })
  return result
}

function background(agent: RealAgent, ...args: string[]) {
  const child = spawn(process.execPath, [...lab.command.slice(1), ...args, '--socket', agent.socket], {
    env: { ...process.env, ...lab.env },
  })
  const ended = once(child, 'close')
  let output = ''
  for (const stream of [child.stdout, child.stderr])
    stream.on('data', (chunk) => {
      output += chunk
    })
  const kill = async () => {
    child.kill('SIGKILL')
    await ended
  }
  const prints = (text: string) => expect.poll(() => output).toContain(text)
  return { child, ended, prints, kill, [Symbol.asyncDispose]: kill }
}

describe('a folder', () => {
  it('does not replace its namesake without asking, and is written by one command at a time', async () => {
    await publish(write(lab.path('2025/trip'), { a: 'a' }))
    const other = write(lab.path('2026/trip'), { b: 'b' })
    expect((await type(['publish', other], { socket: nas.socket, answers: ['n'] })).err).toContain(
      'nothing was changed',
    )
    expect((await nas.run('publish', other, '--name', 'trip')).stderr).toContain(`replaces ${lab.path('2025/trip')}`)
    expect((await nas.run('publish', lab.path('2025/trip'))).stderr).toContain(`replaces ${other}`)
    using _lock = await new Notes('received', join(to, 'trip')).lock('')
    expect(await refuses(laptop, 'get', 'trip', '--to', to)).toContain('another `agent get` is writing')
    await nas.client.post('unpublish', { ref: 'trip' })
  })

  it('keeps modes and times, sends only changes, spares local edits, and has versions', async () => {
    const large = seededBytes(3_000_000)
    const folder = write(lab.path('docs'), {
      'music/sonata.flac': large,
      'old.txt': 'old',
      'both.txt': 'one',
      gone: 'x',
      'state/node.key': 'k',
      'state/state.db': '',
    })
    fs.chmodSync(join(folder, 'old.txt'), 0o4600)
    fs.utimesSync(join(folder, 'old.txt'), new Date(), new Date('2020-01-01'))
    await publish(folder)
    expect((await laptop.client.get<SearchResult>('search', { q: 'sonata flac' })).artifacts).toMatchObject([
      { name: 'docs' },
    ])
    await says(laptop, 'get', 'docs', '--to', to)
    expect(fs.statSync(join(to, 'docs/old.txt'))).toMatchObject({ mode: 0o100600, mtimeMs: Date.parse('2020-01-01') })

    write(join(to, 'docs'), { 'both.txt': 'mine', own: 'own' })
    write(folder, { 'music/sonata.flac': large.fill(0, MIB, MIB + 9), 'both.txt': 'two' })
    fs.rmSync(join(folder, 'gone'))
    expect((await publish(folder)).copiedBytes).toBe(602_980 + 3)
    expect(await refuses(laptop, 'get', 'docs', '--to', to)).toContain('Add --update')
    await laptop.client.post('gc', { all: true, dryRun: false })
    const before = (await laptop.status()).content.fetchedBytes
    const { stdout, stderr } = await laptop.run('get', 'docs', '--to', to, '--update')
    expect(stdout).toContain('2 added or changed, 1 removed, 589 KiB received')
    expect(stderr).toContain('Kept your version of both.txt as both.local-1.txt')
    expect((await laptop.status()).content.fetchedBytes - before).toBeLessThan(0.6 * MIB)
    expect(fs.readdirSync(join(to, 'docs'))).toEqual(['both.local-1.txt', 'both.txt', 'music', 'old.txt', 'own'])
    expect(large.equals(fs.readFileSync(join(to, 'docs/music/sonata.flac')))).toBe(true)

    expect(await says(laptop, 'history', 'docs')).toMatch(/docs@2 .*\ndocs@1 /)
    await says(laptop, 'get', 'docs@1', '--to', join(to, 'old'))
    expect(textOf('old/docs/both.txt')).toBe('one')
    await nas.client.post('unpublish', { ref: 'docs' })
    expect((await nas.status()).content.blobs).toBe(0)
  })

  it('keeps its earlier versions when another name with the same bytes is unpublished', async () => {
    await publish(write(lab.path('thesis'), { text: 'draft' }))
    await publish(write(lab.path('thesis'), { text: 'the final text' }))
    await publish(write(lab.path('copy'), { text: 'draft' }))
    await nas.client.post('unpublish', { ref: 'copy' })
    await says(laptop, 'get', 'thesis@1', '--to', to)
    expect(textOf('thesis/text')).toBe('draft')
    await nas.client.post('unpublish', { ref: 'thesis' })
    expect((await nas.status()).content.blobs).toBe(0)
  })

  it('is not up to date while it has further files from another publisher', async () => {
    await publish(write(lab.path('shop'), { page: 'a', planted: 'b' }))
    await says(laptop, 'get', 'shop', '--to', to)
    const { artifact } = await laptop.json<FolderResult>('publish', write(lab.path('clean/shop'), { page: 'a' }))
    expect(await refuses(laptop, 'get', artifact.cid, '--to', to)).toContain('different content')
    const unrecorded = write(lab.path('unrecorded/shop'), { page: 'a' })
    const get = ['get', artifact.cid, '--to', lab.path('unrecorded')]
    expect(await says(laptop, ...get)).toContain('up to date')
    write(unrecorded, { planted: 'b' })
    expect(await refuses(laptop, ...get)).toContain('different content')
    for (const node of [nas, laptop]) await node.client.post('unpublish', { ref: 'shop' })
  })

  it('larger than both quotas is served in place and followed, through crashes', async () => {
    const folder = write(lab.path('media'), { movie: randomBytes(12 * MIB), note: 'one' })
    for (const path of [folder, join(folder, 'movie')])
      expect(await refuses(nas, 'publish', path)).toMatch(/it needs 12.0 MiB, and the quota is 8.0 MiB.*--follow/s)
    await using publisher = background(nas, 'publish', folder, '--follow')
    await publisher.prints('Serving 2 files in place')
    await findsNamed(laptop, 'media')
    await says(laptop, 'get', 'media', '--to', to)
    expect((await nas.status()).content.bytes).toBeLessThan(MIB)

    // With the publisher suspended, the update stalls inside a file.
    write(folder, { note: 'two' })
    await publisher.prints('version 2')
    publisher.child.kill('SIGSTOP')
    await using doomed = background(laptop, 'get', 'media', '--to', to, '--follow')
    await until(async () => fs.readdirSync(join(to, 'media')).some((name) => name.endsWith('.partial')), {
      what: 'the update has begun',
    })
    await doomed.kill()
    expect(textOf('media/note')).toBe('one')
    publisher.child.kill('SIGCONT')

    await using _follower = background(laptop, 'get', 'media', '--to', to, '--follow')
    await until(() => isMirrored('media'), { what: 'the update is completed' })
    await nas.end('SIGKILL')
    nas = await lab.restart(nas)
    await publisher.prints('Resumed')
    write(folder, { 'new/deep/file': 'three' })
    fs.rmSync(join(folder, 'note'))
    await until(() => isMirrored('media'), { what: 'the change arrives' })
    fs.renameSync(join(folder, 'new'), join(folder, 'moved'))
    await until(() => isMirrored('media'), { what: 'the rename arrives' })
    write(folder, { 'moved/deep/file': 'four' })
    await until(() => isMirrored('media'), { what: 'a change in the renamed folder arrives' })
    await nas.client.post('unpublish', { ref: 'media' })
    await publisher.prints('stopped serving media: it was unpublished')
    await publisher.ended
  })

  it('that is no longer served says so on both sides, and is not replaced by an empty one', async () => {
    const folder = write(lab.path('disk'), { file: 'only here' })
    await using publisher = background(nas, 'publish', folder, '--follow')
    await findsNamed(laptop, 'disk')
    await publisher.kill()
    expect(await refuses(laptop, 'get', 'disk', '--to', to)).toContain('no reachable machine has all')
    expect((await nas.status()).warnings.map(({ code }) => code)).toContain('folder.not_served')
    fs.rmSync(join(folder, 'file'))
    expect(await refuses(nas, 'publish', folder, '--follow')).toContain('would empty every mirror')
  })

  it('that is served in place can be fetched although a file has just changed again', async () => {
    const folder = write(lab.path('live'), { log: 'first line' })
    await using publisher = background(nas, 'publish', folder, '--follow')
    await findsNamed(laptop, 'live')
    write(folder, { log: 'second line' })
    await publisher.prints('version 2')
    await says(laptop, 'get', 'live@1', '--to', to)
    expect(textOf('live/log')).toBe('first line')
  })

  it('replaces what a killed command left, and changes its publisher only on request', async () => {
    const left = write(join(to, `.undernet-${hash('sha256', join(to, 'site')).slice(0, 16)}.partial`), { page: '' })
    await publish(write(lab.path('site'), { page: 'ours' }))
    await says(nas, 'get', 'site', '--to', to)
    expect(fs.existsSync(left)).toBe(false)
    await nas.client.post('unpublish', { ref: 'site' })
    await says(laptop, 'publish', write(lab.path('site'), { page: 'theirs' }))
    await findsNamed(nas, 'site')
    const byKey = `${(await laptop.status()).peerId}/site`
    expect(await refuses(nas, 'get', 'site', '--to', to, '--follow')).toContain(`ask for ${byKey}`)
    expect(await refuses(nas, 'get', 'laptop/site', '--to', to, '--update')).toContain(`ask for ${byKey}`)
    await says(nas, 'get', byKey, '--to', to, '--update')
    expect(textOf('site/page')).toBe('theirs')
  })

  it('needs --name if its own would be lost', async () => {
    const folder = write(lab.path('Фото'), { file: 'text' })
    expect(await refuses(nas, 'publish', folder)).toContain('--name')
    await says(nas, 'publish', folder, '--name', 'foto')
  })

  it('that an older agent published as a NAR can still be fetched', async () => {
    const nar = await layoutNar(write(lab.path('elder'), { 'a/b': 'text' }))
    const { signal } = new AbortController()
    await nas.client.upload<PublishResult>(
      'upload',
      { type: 'folder', name: 'elder' },
      nar.read(0, nar.sizeBytes, signal),
      signal,
    )
    await findsNamed(laptop, 'elder')
    await says(laptop, 'get', 'elder', '--to', to)
    expect(await isMirrored('elder')).toBe(true)
  })
})

it('a single file is updated too, and set aside if it was edited', async () => {
  await publish(lab.file('list.txt', 'one'))
  await publish(lab.file('list.txt', 'two'))
  for (const local of ['one', 'mine']) {
    await says(laptop, 'get', 'list.txt', '--update', '--to', write(to, { 'list.txt': local }))
    expect(textOf('list.txt')).toBe('two')
  }
  expect(textOf('list.local-1.txt')).toBe('mine')
})

it('a single file changes its publisher only on request, even if the new one starts with the same content', async () => {
  await publish(lab.file('setup.sh', 'ours'))
  await says(nas, 'get', 'setup.sh', '--to', to)
  await nas.client.post('unpublish', { ref: 'setup.sh' })
  await says(laptop, 'publish', lab.path('setup.sh'))
  await findsNamed(nas, 'setup.sh')
  expect(await says(nas, 'get', 'setup.sh', '--to', to)).toContain('up to date')
  const { artifact } = await laptop.json<PublishResult>('publish', lab.file('setup.sh', 'theirs'))
  await expect
    .poll(async () => (await nas.client.get<History>('history', { ref: 'setup.sh' })).versions[0]?.cid)
    .toBe(artifact.cid)
  const byKey = `${(await laptop.status()).peerId}/setup.sh`
  expect(await refuses(nas, 'get', 'setup.sh', '--to', to, '--update')).toContain(`ask for ${byKey}`)
  expect(textOf('setup.sh')).toBe('ours')
  await says(nas, 'get', byKey, '--to', to, '--update')
  expect(textOf('setup.sh')).toBe('theirs')
  await says(nas, 'get', 'setup.sh', '--to', to, '--update')
})

it('an update fetches nothing from a publisher that it refuses', async () => {
  await publish(lab.file('report', 'ours'))
  await says(nas, 'get', 'report', '--to', to)
  await nas.client.post('unpublish', { ref: 'report' })
  await says(laptop, 'publish', lab.file('report', 'unwanted'))
  await findsNamed(nas, 'report')
  expect(await refuses(nas, 'get', 'report', '--to', to, '--update')).toContain('came from another machine')
  const blob = nas.client.download(`blobs/${hash('sha256', 'unwanted')}`, new AbortController().signal)
  await expect(blob.next()).rejects.toThrow('not hold')
})

it('an update stays with its publisher when another lists the same content later', async () => {
  await publish(lab.file('tool.sh', 'ours'))
  await publish(write(lab.path('tools'), { a: 'ours' }))
  const { peerId } = await nas.status()
  for (const name of ['tool.sh', 'tools']) {
    await says(laptop, 'get', name, '--to', to)
    await says(laptop, 'publish', lab.path(name))
    const got = await laptop.json<{ artifact: FetchedArtifact }>('get', name, '--to', to, '--update')
    expect(got.artifact.publisher?.peerId).toBe(peerId)
  }
})

it('an update stays with its publisher when another publishes other content under the name', async () => {
  await publish(write(lab.path('recipes'), { a: 'ours' }))
  await says(laptop, 'get', 'recipes', '--to', to)
  await says(laptop, 'publish', write(lab.path('other/recipes'), { a: 'theirs' }))
  expect(await refuses(laptop, 'get', 'recipes', '--to', lab.path('fresh'), '--update')).toContain('ambiguous')
  await says(laptop, 'get', 'recipes', '--to', to, '--update')
  expect(textOf('recipes/a')).toBe('ours')
})

it('a file does not take the name of a folder, whose versions would be lost', async () => {
  await publish(write(lab.path('papers'), { a: 'a' }))
  expect(await refuses(nas, 'publish', lab.file('paper', 'b'), '--name', 'papers')).toContain('agent unpublish papers')
})

it('a copy that anyone or two publishers could have supplied is updated only from one that the user names', async () => {
  for (const path of [lab.file('twin.sh', 'twin'), write(lab.path('twins'), { a: 'twin' })]) {
    const { name, cid } = (await publish(path)).artifact
    await says(laptop, 'get', cid, '--to', lab.path('by-cid'))
    expect(await refuses(laptop, 'get', name, '--to', lab.path('by-cid'), '--update')).toContain('Ask once')
    await says(laptop, 'publish', path)
    await says(laptop, 'get', name, '--to', to)
    expect(await refuses(laptop, 'get', name, '--to', to, '--update')).toContain(`Ask once for PUBLISHER/${name}`)
    for (const ref of [`nas/${name}`, name]) await says(laptop, 'get', ref, '--to', to, '--update')
  }
})

describe('a user is told', () => {
  beforeAll(async () => void (await publish(write(lab.path('album'), { a: 'a' }))))

  it('to choose a name if letters would be lost', async () => {
    expect(await refuses(nas, 'publish', write(lab.path('Bär'), { a: 'a' }))).toContain('--name')
  })

  it('once that a copy has no record', async () => {
    write(join(to, 'album'), { old: 'old' })
    const update = async () => (await laptop.run('get', 'album', '--to', to, '--update')).stderr
    expect(await update()).toContain('no record')
    expect(await update()).not.toContain('no record')
  })

  const getting = (path: string) => [...lab.command, 'get', 'album', '--to', path, '--socket', laptop.socket]

  it('which directory is not writable', needs('root'), async () => {
    const closed = lab.path('closed')
    fs.mkdirSync(closed, 0o555)
    const { stderr } = await run('setpriv', ['--bounding-set=-dac_override', ...getting(closed)], lab.env)
    expect(stderr).toContain(`cannot write to ${closed}:`)
  })

  it('that the disk of a first get is gone', needs('root'), async () => {
    const disk = lab.path('usb')
    fs.mkdirSync(disk)
    await run('unshare', ['--mount', 'sh', '-c', 'mount -t tmpfs none "$0" && "$@"', disk, ...getting(disk)], lab.env)
    expect(await refuses(laptop, 'get', 'album', '--to', disk, '--update')).toContain('no longer mounted')
  })
})

it('an update does not follow its publisher into another network unless the user names that', async () => {
  await publish(write(lab.path('rota'), { a: 'home' }))
  await says(laptop, 'get', 'rota', '--to', to)
  await nas.client.post('unpublish', { ref: 'rota' })
  await says(nas, 'network', 'create', 'club')
  await joinWith(laptop, await invite(nas, '--network', 'club'))
  await says(nas, 'publish', write(lab.path('rota'), { a: 'club' }), '--network', 'club')
  const get = ['get', `${(await nas.status()).peerId}/rota`, '--to', to]
  await expect.poll(async () => (await laptop.run(...get, '--update')).stderr).toContain('came from home')
  expect(await refuses(laptop, ...get, '--follow')).toContain('add --network club')
  await says(laptop, ...get, '--update', '--network', 'club')
  expect(textOf('rota/a')).toBe('club')
})
