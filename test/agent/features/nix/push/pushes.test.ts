/** What a client pushes: what is accepted, what is refused and why, and what is published of it when. */
import { execFileSync } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { brotliCompressSync, gzipSync, zstdCompressSync } from 'node:zlib'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { CacheKey } from '../../../../../agent/features/nix/formats/signing.ts'
import { keepOldPushes } from '../../../../../agent/features/nix/push/old-pushes.ts'
import { NarSource } from '../../../../../agent/features/nix/store/nar-source.ts'
import type { PathInfo } from '../../../../../agent/features/nix/store/nix-store.ts'
import { layoutNar } from '../../../../../protocols/nar/write.ts'
import { needs } from '../../../../support/needs.ts'
import { SOON_MS_MAX } from '../../../../support/waiting.ts'
import { FakeNix, hashPartOf } from '../nix-database.ts'
import { readAll, sha256 } from '../peers.ts'
import { HOME, narinfoOf, nix32Of, PushedTo } from '../push.ts'

const builder = CacheKey.ephemeral('builder')
let there: FakeNix
let nix: FakeNix
let here: PushedTo
beforeEach(() => {
  there = new FakeNix()
  nix = new FakeNix()
  here = new PushedTo(nix.store)
})
afterEach(async () => {
  await here[Symbol.asyncDispose]()
  nix[Symbol.dispose]()
  there[Symbol.dispose]()
})

/** A path of another machine, whose store has the same name. */
async function elsewhere(
  name: string,
  contents: string,
  references: string[] = [],
): Promise<{ info: PathInfo; nar: Buffer }> {
  const path = await there.add(name, contents)
  const made = there.store.info(path) as PathInfo
  const moved = (one: string) => one.replace(there.directory, nix.directory)
  const facts = { ...made, path: moved(path), references: [...references].sort(), ultimate: false }
  return { info: { ...facts, signatures: [builder.sign(facts)] }, nar: await narOf(path) }
}

async function narOf(path: string): Promise<Buffer> {
  const layout = await layoutNar(path)
  return await readAll({ sizeBytes: layout.sizeBytes, read: (...range) => layout.read(...range) })
}

const trusted = () => here.trust.add(builder.publicKey.text)

describe('a push', () => {
  it('is accepted and published with a trusted signature that follows many others', async () => {
    trusted()
    const { info, nar } = await elsewhere('popular', 'p')
    const others = Array.from({ length: 20 }, (_, nth) => CacheKey.ephemeral(`a${nth}`).sign(info))
    expect((await here.push({ ...info, signatures: [...others, ...info.signatures] }, nar)).statusCode).toBe(200)
    await here.settled()
    expect(here.published.size).toBe(1)
    expect(here.held.info(info.path)?.signatures).toContain(builder.sign(info))
  })

  it('is accepted, published as one closure for each root, and kept for good', async () => {
    trusted()
    const leaf = await elsewhere('leaf', 'l'.repeat(100_000))
    const root = await elsewhere('root', 'r', [leaf.info.path])
    expect((await here.push(leaf.info, leaf.nar)).statusCode).toBe(200)
    expect((await here.push(root.info, root.nar)).statusCode).toBe(200)
    await here.settled()
    const [name] = here.published.keys()
    expect([...here.published.keys()]).toEqual([root.info.path.slice(nix.directory.length + 1)])
    const { body, blobs, manifest } = here.published.get(name ?? '') ?? {}
    expect(body).toMatchObject({ type: 'nix', root: root.info.path })
    expect(blobs).toEqual(expect.arrayContaining([leaf.info.narHash, root.info.narHash]))
    // Nothing of it is in this machine's store.
    expect(manifest?.paths).toEqual([])
    for (const { info } of [leaf, root]) {
      expect(here.held.info(info.path)).toMatchObject({ narHash: info.narHash, references: info.references })
      expect([...here.blobs.networksOf(info.narHash)]).toEqual([HOME])
    }
    expect(here.held.waiting(HOME)).toEqual([])
    expect(here.blobs.pinReasons('temporary:')).toEqual([])
    expect(here.blobs.pinReasons('pushed:')).toEqual([])
  })

  it('causes a warning if only an untrusted key has signed it, until that key is trusted', async () => {
    for (const isForeign of [false, true]) {
      const path = await nix.add('app', `${isForeign}`, { ultimate: !isForeign })
      const info = nix.store.info(path) as PathInfo
      expect((await here.push({ ...info, signatures: [builder.sign(info)] }, await narOf(path))).statusCode).toBe(200)
      expect(here.pushes.untrusted.list()).toMatchObject(
        isForeign ? [{ code: 'push.untrusted', message: expect.stringContaining(path) }] : [],
      )
    }
    trusted()
    expect(here.pushes.untrusted.list()).toEqual([])
  })

  it('replaces what it published before a slow path came, and leaves what is of another copy', async () => {
    trusted()
    const leaf = await elsewhere('leaf', 'l')
    const other = await elsewhere('other', 'o')
    const root = await elsewhere('root', 'r', [leaf.info.path])
    await here.push(leaf.info, leaf.nar)
    await here.push(other.info, other.nar)
    await here.settled()
    expect(here.published.size).toBe(2)
    await here.push(root.info, root.nar)
    await here.settled()
    const names = [...here.published.keys()].map((name) => name.slice(33)).sort()
    expect(names).toEqual(['other', 'root'])
    expect(here.blobs.has(leaf.info.narHash)).toBe(true)
  })

  it('may send all NARs before any narinfo, as Nix 2.35 does, and one NAR for equal paths', async () => {
    trusted()
    const [one, twin] = [await elsewhere('one', 'same'), await elsewhere('twin', 'same')]
    const bytes = zstdCompressSync(one.nar)
    const file = `${nix32Of(bytes)}.nar.zst`
    await here.put(`/nix/in/home/nar/${file}`, bytes)
    // Only their number matters, so the others skip the disk.
    const write = vi.spyOn(here.blobs, 'write').mockImplementation(async (_digest, chunks) => {
      const all = Buffer.concat(await Array.fromAsync(chunks))
      return { digest: sha256(all), sizeBytes: all.byteLength }
    })
    for (let nth = 0; nth < 1_001; nth++)
      await here.put(`/nix/in/home/nar/${nix32Of(Buffer.from(`${nth}`))}.nar`, `${nth}`)
    write.mockRestore()
    for (const { info } of [one, twin])
      expect((await here.put(`/nix/in/home/${hashPartOf(info.path)}.narinfo`, narinfoOf(info, file))).body).toBe('')
  })

  it('is published even if the cache is never quiet', async () => {
    trusted()
    here.pushes = here.make(60_000, 10)
    for (const count of [1, 2]) {
      const { info, nar } = await elsewhere('x', `${count}`)
      await here.push(info, nar)
      await vi.waitFor(() => expect(here.published.size).toBe(count), SOON_MS_MAX)
    }
  })

  it('takes every compression that it can read, and says which when it cannot', needs('xz'), async () => {
    trusted()
    const { info, nar } = await elsewhere('x', randomBytes(300_000).toString('hex'))
    const xz = execFileSync('xz', ['-c'], { input: nar, maxBuffer: 2 ** 24 })
    const files: [Buffer, string][] = [
      [nar, '.nar'],
      [gzipSync(nar), '.nar'],
      [gzipSync(nar), '.nar.gz'],
      [zstdCompressSync(nar), '.nar.zst'],
      [brotliCompressSync(nar), '.nar.br'],
      [xz, '.nar.xz'],
      [Buffer.concat([execFileSync('xz', ['-c'], { input: '' }), xz]), '.nar.xz'],
    ]
    for (const [bytes, suffix] of files) {
      const file = `${nix32Of(bytes)}${suffix}`
      expect((await here.put(`/nix/in/home/nar/${file}`, bytes)).body).toBe('')
      expect(here.pushes.sizeOfUpload(here.pushes.place('home'), file)).toBe(nar.byteLength)
      const { statusCode, body } = await here.put(
        `/nix/in/home/${hashPartOf(info.path)}.narinfo`,
        narinfoOf(info, file),
      )
      expect([suffix, statusCode, body]).toEqual([suffix, 200, ''])
    }
    const refused = await here.put(`/nix/in/home/nar/${nix32Of(nar)}.nar.bz2`, nar)
    expect(refused.statusCode).toBe(400)
    expect(refused.body).toContain('?compression=zstd')
  })

  it.each(['gzip', 'zstd', 'br', 'xz'])('is refused when its %s is none, or was cut', needs('xz'), async (method) => {
    const { nar } = await elsewhere('x', randomBytes(100_000).toString('hex'))
    const suffix = { gzip: 'gz', zstd: 'zst', br: 'br', xz: 'xz' }[method]
    const whole =
      method === 'gzip'
        ? gzipSync(nar)
        : method === 'zstd'
          ? zstdCompressSync(nar)
          : method === 'br'
            ? brotliCompressSync(nar)
            : execFileSync('xz', ['-c'], { input: nar })
    // Four in a hundred runs of random bytes begin with a whole stream of brotli, of nothing.
    for (const bytes of [Buffer.from('no archive'.repeat(500)), whole.subarray(0, 20_000)]) {
      const refused = await here.put(`/nix/in/home/nar/${nix32Of(bytes)}.nar.${suffix}`, bytes)
      expect(refused.statusCode).toBe(400)
    }
    expect(here.blobs.stats.blobs).toBe(0)
  })

  it('is refused when the file has another hash than its name', async () => {
    const refused = await here.put(`/nix/in/home/nar/${'0'.repeat(52)}.nar`, 'x')
    expect(refused.statusCode).toBe(400)
    expect(refused.body).toContain('does not match the hash')
    expect(here.blobs.stats.blobs).toBe(0)
  })

  it('is refused when the narinfo says other contents, and leaves nothing', async () => {
    trusted()
    const { info, nar } = await elsewhere('x', 'x')
    const lies: ((text: string) => string)[] = [
      (text) => text.replace(/^NarSize: .*$/m, 'NarSize: 8'),
      (text) => text.replace(/^NarHash: .*$/m, `NarHash: sha256:${'0'.repeat(52)}`),
      (text) => text.replace(/^StorePath: .*$/m, `StorePath: ${nix.directory}/${'a'.repeat(32)}-y`),
      (text) => text.replace(/^URL: .*$/m, 'URL: nar/elsewhere.nar'),
      (text) => text.replace(/^References: .*$/m, `References: ${'b'.repeat(32)}-absent`),
      (text) => text.slice(0, -1),
    ]
    for (const lie of lies) {
      const refused = await here.push(info, nar, { text: lie })
      expect(refused.statusCode).toBe(400)
    }
    expect(here.held.info(info.path)).toBeUndefined()
    await here.settled()
    expect(here.published.size).toBe(0)
  })

  it('is refused without a signature that is trusted, naming what is missing, and accepted with it', async () => {
    const { info, nar } = await elsewhere('x', 'x')
    const refused = await here.push(info, nar)
    expect(refused.statusCode).toBe(403)
    expect(refused.body).toContain(`signed by ${builder.publicKey.name}, which this agent does not trust`)
    expect(refused.body).toContain('nix store sign')
    // What was refused is not kept.
    expect(here.blobs.stats.blobs).toBe(0)
    trusted()
    expect((await here.push(info, nar)).statusCode).toBe(200)
  })

  it('of a path that a member has signed is trusted only as long as that member', async () => {
    here.signers = [builder.publicKey]
    const { info, nar } = await elsewhere('x', 'x')
    // Nix keeps the signature that the agent added when it served the path.
    const installed = { ...info, signatures: [here.key.sign(info), ...info.signatures] }
    expect((await here.push(installed, nar)).statusCode).toBe(200)
    const held = here.held.info(info.path) as PathInfo
    expect([here.trust.judgeInAny(held, [here.signers]).ok, here.trust.judgeInAny(held, [[]]).ok]).toEqual([
      true,
      false,
    ])
    here.signers = []
    expect((await here.push(installed, nar)).statusCode).toBe(403)
  })

  it('is accepted unsigned when this machine has the path, and kept out of reach of the garbage collector', async () => {
    const path = await nix.add('built', 'here')
    const info = { ...(nix.store.info(path) as PathInfo), signatures: [] }
    const nar = await narOf(path)
    expect((await here.push(info, nar)).statusCode).toBe(200)
    await here.settled()
    const [publication] = here.published.values()
    expect(publication?.manifest.paths.map((entry) => entry.path)).toEqual([])
    expect([...here.blobs.networksOf(info.narHash)]).toEqual([HOME])
    // The same name with other contents is nobody's word.
    const forged = await elsewhere('built', 'elsewhere')
    const lie = { ...forged.info, path, signatures: [] }
    expect((await here.push(lie, forged.nar)).statusCode).toBe(403)
  })

  it('brings what a path needs and a peer has, and is refused where nobody has it', async () => {
    trusted()
    const leaf = await elsewhere('leaf', 'l')
    const root = await elsewhere('root', 'r', [leaf.info.path])
    const refused = await here.push(root.info, root.nar)
    expect(refused.statusCode).toBe(400)
    expect(refused.body).toContain(leaf.info.path)
    here.elsewhere.set(hashPartOf(leaf.info.path), leaf.info)
    expect((await here.push(root.info, root.nar)).statusCode).toBe(200)
    await here.settled()
    expect([...here.published.values()][0]?.body.paths.byteLength).toBe(12)
    expect(here.held.info(leaf.info.path)).toBeDefined()
  })

  it('is published after a restart when the agent was killed before', async () => {
    trusted()
    const { info, nar } = await elsewhere('x', 'x')
    await here.push(info, nar)
    await here.pushes[Symbol.asyncDispose]()
    expect(here.published.size).toBe(0)
    here.pushes = here.make()
    here.pushes.resume()
    await here.settled()
    expect(here.published.size).toBe(1)
    expect(here.blobs.has(info.narHash)).toBe(true)
  })

  it('is taken from those only who may use the agent, and for networks that there are', async () => {
    trusted()
    const { info, nar } = await elsewhere('x', 'x')
    expect((await here.push(info, nar, { base: '/nix/in/work' })).statusCode).toBe(404)
    expect((await here.push(info, nar, { base: '/nix/in/home' })).statusCode).toBe(200)
    here.refusal = 'not you'
    const refused = await here.push(info, nar)
    expect([refused.statusCode, refused.body]).toEqual([403, 'not you\n'])
  })

  it('does not tell those who may not push which NARs are here', async () => {
    const { nar } = await elsewhere('x', 'x')
    const url = `/nix/in/home/nar/${nix32Of(nar)}.nar`
    expect((await here.put(url, nar)).body).toBe('')
    const ask = async () => (await here.server.inject({ method: 'HEAD', url })).statusCode
    expect(await ask()).toBe(200)
    here.refusal = 'not you'
    expect(await ask()).toBe(404)
  })

  it('is refused at the URL that Nix fetches from, and told where to go', async () => {
    const { info, nar } = await elsewhere('x', 'x')
    const { statusCode, body } = await here.push(info, nar, { base: '/nix' })
    expect([statusCode, body]).toEqual([400, expect.stringContaining('/nix/in/home instead')])
  })

  it('is refused in words when it has no body', async () => {
    for (const path of [`${'a'.repeat(32)}.narinfo`, 'nar/x.nar', `log/${'a'.repeat(32)}-x.drv`, 'in/home/nar/x.nar']) {
      const refused = await here.server.inject({ method: 'PUT', url: `/nix/${path}` })
      expect([path, refused.statusCode, refused.body]).toEqual([path, 400, expect.stringContaining('no body')])
    }
  })

  it('is told when there is no room', async () => {
    await here[Symbol.asyncDispose]()
    here = new PushedTo(nix.store, { quotaBytes: 100_000 })
    const { info, nar } = await elsewhere('x', randomBytes(200_000).toString('hex'))
    const refused = await here.push(info, nar)
    expect(refused.statusCode).toBe(507)
    expect(refused.body).toContain('no room')
    expect(here.blobs.stats).toMatchObject({ blobs: 0, bytes: 0 })
  })

  it('answers in a network what is there for it, and takes the small files around', async () => {
    trusted()
    const { info, nar } = await elsewhere('x', 'x')
    const url = `/nix/in/home/${hashPartOf(info.path)}.narinfo`
    expect((await here.server.inject(url)).statusCode).toBe(404)
    await here.push(info, nar, { base: '/nix/in/home' })
    expect((await here.server.inject(url)).body).toContain(`StorePath: ${info.path}\n`)
    expect((await here.server.inject('/nix/in/home/nix-cache-info')).body).toContain('StoreDir: ')
    expect(
      (await here.put(`/nix/in/home/${hashPartOf(info.path)}.ls`, '{}', { 'content-type': 'application/json' }))
        .statusCode,
    ).toBe(200)
    expect((await here.put('/nix/in/home/odd', 'x')).statusCode).toBe(404)
    expect(sha256(nar)).toBe(info.narHash)
  })
})

it('copies the pushes of an older agent out of the store, and leaves published paths there', async () => {
  const { db, blobs, held, log } = here
  const published = new NarSource({ db, store: nix.store, log })
  const share = async (contents: string, name?: string) => {
    const info = nix.store.info(await nix.add(contents, contents)) as PathInfo
    const paths = [{ path: info.path, nar: Buffer.from(info.narHash, 'hex'), sizeBytes: info.narSize }]
    held.put(info)
    published.publish(`${HOME}/${name ?? info.path.split('/').at(-1)}`, { root: 0, paths: paths as never })
    return info.narHash
  }
  const digests = [await share('pushed'), await share('other', 'by-name')]
  blobs.setQuota(200)
  await keepOldPushes({ published, blobs, log }, new AbortController().signal)
  expect(blobs.stats.blobs).toBe(0)
  blobs.setQuota(2 ** 30)
  await keepOldPushes({ published, blobs, log }, new AbortController().signal)
  expect(digests.map((digest) => blobs.has(digest))).toEqual([true, false])
  expect(digests.map((digest) => published.keysOf(digest).length)).toEqual([0, 1])
})
