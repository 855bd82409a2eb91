/**
 * The main job with real parts only: separate agents as they are shipped, their command line, the real Nix, a closure of sixty store
 * paths. What one agent publishes another finds by search and its Nix realises, into a store of its own.
 */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { ArtifactDetail, ArtifactView, SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import { Bundle, RealAgent, run, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { Network, takeFrom, trust } from '../../support/network.ts'
import { NixClosure, SecondStore } from '../../support/nix-paths.ts'
import { stopwatch } from '../../support/waiting.ts'

const ABSENT_ASKED = 1_000

describe('real agents and the real Nix', needs('nix'), () => {
  let bundle: Bundle
  beforeAll(async () => {
    bundle = await Bundle.build()
  })
  afterAll(() => bundle?.[Symbol.dispose]())

  const network = (...names: string[]) => Network.start(names, { entry: bundle.entry, env: bundle.env })

  /** Search by command until it is found, as a person or a script would. */
  async function found(who: RealAgent, words: string): Promise<ArtifactView> {
    return await until(async () => (await who.json<SearchResult>('search', words)).artifacts[0], {
      what: `${who.name} finds ${words}`,
    })
  }

  it('in a network of five, what one has just published another finds and installs', async () => {
    await using agents = await network('a', 'b', 'c', 'd', 'e')
    const [a, b] = [agents.agents[0] as RealAgent, agents.agents.at(-1) as RealAgent]
    const take = await trust(b, a)
    await using closure = await NixClosure.make({ paths: 60, bytesEach: 20_000, bytesInRoot: 2_000_000 })
    await using store = await SecondStore.make()
    await a.json('publish', closure.root, '--name', 'closure')
    const artifact = await found(b, 'closure')
    const { ok, stderr } = await store.realise(artifact.root ?? '', take)
    expect(ok, stderr).toBe(true)
    expect(artifact).toMatchObject({ type: 'nix', root: closure.root, pathCount: 60, publisher: { name: a.name } })
    await expectSame(store, closure)
  })

  it('what is published anew under a name is installed anew, and what is withdrawn is gone at once', async () => {
    await using agents = await network('a', 'b')
    const [a, b] = agents.agents as [RealAgent, RealAgent]
    await using before = await NixClosure.make({ paths: 3, name: 'undernet-before' })
    await using after = await NixClosure.make({ paths: 3, name: 'undernet-after' })
    await using store = await SecondStore.make()
    const take = await trust(b, a)
    const [url = ''] = take.substituters

    await a.json('publish', before.root, '--name', 'app')
    await until(async () => (await found(b, 'app')).root === before.root, { what: 'the first is known' })
    expect(await statusOf(url, before.root)).toBe(200)
    await a.json('publish', after.root, '--name', 'app')
    await until(async () => (await found(b, 'app')).root === after.root, { what: 'the second is known' })
    expect((await store.realise(after.root, take)).ok).toBe(true)
    // Only what its publisher stands by is answered for, even where it was fetched before.
    expect(await statusOf(url, before.root)).toBe(404)

    await a.json('unpublish', 'app')
    expect(await statusOf((await takeFrom(a)).substituters[0] ?? '', after.root)).toBe(404)
    await until(async () => (await b.json<SearchResult>('search', 'app')).artifacts.length === 0, {
      what: 'b knows that it was withdrawn',
    })
    expect(await statusOf(url, after.root)).toBe(404)
    expect((await a.run('show', 'app')).code).toBe(5)
    expect((await b.run('get', 'app')).code).toBe(5)
  })

  it('a published path that Nix has deleted is told of where it was published, and is a 404 elsewhere', async () => {
    await using agents = await network('a', 'b')
    const [a, b] = agents.agents as [RealAgent, RealAgent]
    const closure = await NixClosure.make({ paths: 3 })
    const take = await trust(b, a)
    await a.json('publish', closure.root, '--name', 'short-lived')
    await found(b, 'short-lived')
    await closure[Symbol.asyncDispose]()
    await using store = await SecondStore.make()
    const { ok } = await store.realise(closure.root, take)
    expect(ok).toBe(false)
    expect(store.has(closure.root)).toBe(false)
    expect(await statusOf((await takeFrom(a)).substituters[0] ?? '', closure.root)).toBe(404)
    const { stdout } = await a.run('status')
    expect(stdout).toMatch(/3 published store paths are no longer in the Nix store: \/nix\/store\//)
    expect(stdout).toContain('unpublish the artifact')
    const got = await b.run('get', 'short-lived', '--to', store.directory)
    expect(got.code).toBe(5)
    expect(got.stderr).toContain((await a.status()).peerId)
    expect(got.stderr).not.toContain('    at ')
  })

  it('when the publisher is gone the answer is quick, and who has fetched and published it takes over', async () => {
    await using agents = await network('a', 'b', 'c')
    const [a, b, c] = agents.agents as [RealAgent, RealAgent, RealAgent]
    await using closure = await NixClosure.make({ paths: 50, bytesEach: 5_000 })
    await using stores = new AsyncDisposableStack()
    const takeB = await trust(b, a)
    const takeC = await trust(c, a)
    await a.json('publish', closure.root, '--name', 'app')
    await found(b, 'app')
    await found(c, 'app')
    const first = stores.use(await SecondStore.make())
    expect((await first.realise(closure.root, takeB)).ok).toBe(true)

    await a.end('SIGKILL')
    // c never fetched any of it: the record outlives its publisher, so it has to find out that nobody answers.
    const absent = await timed(takeC.substituters[0] ?? '', closure.root, c)
    expect(absent.status).toBe(404)
    expect(absent.tookMs).toBeLessThan(2_000)
    const second = stores.use(await SecondStore.make())
    const refused = await second.realise(closure.root, takeC)
    expect(refused.ok).toBe(false)
    expect(refused.ms).toBeLessThan(5_000)
    console.log(`publisher gone: narinfo 404 in ${ms(absent.tookMs)} ms, nix-store gave up in ${ms(refused.ms)} ms`)
    // b has the NARs in its blobs, and says so.
    await b.json('publish', closure.root, '--name', 'app')
    await trust(c, b)
    const { peerId } = await b.status()
    await until(
      async () =>
        (await c.json<ArtifactDetail>('show', 'app')).holders.some((one) => one.publishes && one.peerId === peerId),
      {
        what: 'c knows that b has it',
      },
    )
    await second.forgetAnswers()
    const taken = await second.realise(closure.root, takeC)
    expect(taken.ok, taken.stderr).toBe(true)
    console.log(`taken from the second holder in ${ms(taken.ms)} ms`)
    await expectSame(second, closure)
  })

  it('an agent that was restarted serves what Nix remembers that it would', async () => {
    await using agents = await network('a', 'b')
    const [a, b] = agents.agents as [RealAgent, RealAgent]
    await using closure = await NixClosure.make({ paths: 50, bytesEach: 5_000 })
    await using store = await SecondStore.make()
    const http = new URL((await b.status()).http ?? '').host
    const take = await trust(b, a)
    await a.json('publish', closure.root, '--name', 'app')
    await found(b, 'app')
    // Nix asks for narinfos and remembers them; nothing is installed yet.
    const asked = await dryRun(store, closure.root, take)
    expect(asked).toContain(closure.root)
    await b.end('SIGTERM')
    await using again = await RealAgent.start({
      name: 'b',
      entry: bundle.entry,
      state: b.state,
      bootstrap: [await a.address()],
      flags: ['--http', http],
    })
    await until(async () => (await again.status()).peers.length > 0, { what: 'b is connected again' })
    const realised = await store.realise(closure.root, take)
    expect(realised.ok, `${JSON.stringify(realised)}\n${again.log.slice(-20).join('\n')}`).toBe(true)
    await expectSame(store, closure)
    // Nix did not ask for narinfos again: so it came by what the agent knows of old answers.
    expect((await again.status()).content).toMatchObject({ hits: 0, misses: 0 })
  })

  it('the cache says in milliseconds what nobody has, and never fails', async () => {
    await using agents = await network('a', 'b')
    const [a, b] = agents.agents as [RealAgent, RealAgent]
    await using closure = await NixClosure.make({ paths: 60 })
    const take = await trust(b, a)
    await a.json('publish', closure.root, '--name', 'app')
    await found(b, 'app')
    const [url = ''] = take.substituters
    const digits = '0123456789abcdfghijklmnpqrsvwxyz'
    const absentPath = () =>
      `/nix/store/${Array.from({ length: 32 }, () => digits[Math.floor(Math.random() * 32)]).join('')}-absent`
    await timed(url, absentPath())
    const took: number[] = []
    for (let nth = 0; nth < ABSENT_ASKED; nth++) {
      const { status, tookMs } = await timed(url, absentPath(), b)
      expect(status).toBe(404)
      took.push(tookMs)
    }
    took.sort((one, other) => one - other)
    const [p50, p99, worst] = [took[ABSENT_ASKED / 2] ?? 0, took[ABSENT_ASKED * 0.99] ?? 0, took.at(-1) ?? 0]
    console.log(`absent narinfo: p50 ${p50.toFixed(2)} ms, p99 ${p99.toFixed(2)} ms, worst ${worst.toFixed(1)} ms`)
    expect(p50).toBeLessThan(10)
    expect(worst).toBeLessThan(2_000)
    for (const odd of ['x.narinfo', '%00.narinfo', `${'a'.repeat(5_000)}.narinfo`, '..%2f..%2fetc%2fpasswd.narinfo']) {
      const { status } = await fetch(`${url}/${odd}`)
      expect(status).toBeGreaterThanOrEqual(400)
      expect(status).toBeLessThan(500)
    }
  })

  async function dryRun(
    store: SecondStore,
    path: string,
    { substituters, keys }: { substituters: string[]; keys: string[] },
  ): Promise<string> {
    const options = ['substituters', substituters.join(' '), 'trusted-public-keys', keys.join(' ')]
    const flags = [0, 2].flatMap((at) => ['--option', options[at] ?? '', options[at + 1] ?? ''])
    const args = ['--store', store.directory, '--realise', '--dry-run', path, ...flags]
    const { stdout, stderr } = await run('nix-store', args, { XDG_CACHE_HOME: `${store.directory}/cache` })
    return stdout + stderr
  }
})

/** The closure is in the store as it was published: every path, every reference, every byte. */
async function expectSame(store: SecondStore, closure: NixClosure): Promise<void> {
  expect(await store.requisites(closure.root)).toEqual(closure.paths)
  const { stdout } = await run('nix-store', ['--query', '--references', closure.root])
  expect(await store.references(closure.root)).toEqual(stdout.trim().split('\n').sort())
  expect(await store.verify()).not.toMatch(/modified|error|disappeared/)
}

function narinfoOf(url: string, storePath: string): string {
  return `${url}/${storePath.slice('/nix/store/'.length, '/nix/store/'.length + 32)}.narinfo`
}

async function statusOf(url: string, storePath: string): Promise<number> {
  return (await timed(url, storePath)).status
}

async function timed(
  url: string,
  storePath: string,
  ...agents: RealAgent[]
): Promise<{ status: number; tookMs: number }> {
  const elapsedMs = stopwatch(...agents)
  const response = await fetch(narinfoOf(url, storePath))
  await response.text()
  return { status: response.status, tookMs: elapsedMs() }
}

function ms(value: number): string {
  return value.toFixed(0)
}
