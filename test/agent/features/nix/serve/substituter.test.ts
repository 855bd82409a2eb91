/** What the local Nix is answered: own paths, paths of peers, and nothing else; and whom a refusal names. */
import { describe, expect, it, vi } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import { Holdings } from '../../../../../agent/engine/content/holdings.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { encodeNix32 } from '../../../../../agent/features/nix/formats/nix32.ts'
import { CacheKey, isSignedBy } from '../../../../../agent/features/nix/formats/signing.ts'
import type { PathInfo } from '../../../../../agent/features/nix/store/nix-store.ts'
import { manifestCid } from '../../../../../protocols/artifact/artifact.ts'
import { SOON_MS_MAX, soon, stopwatch } from '../../../../support/waiting.ts'
import { publisher, Receiver, restate } from '../cache.ts'
import { FakeNix, hashPartOf } from '../nix-database.ts'
import { sha256 } from '../peers.ts'

async function closureOn(nix: FakeNix) {
  const leaf = await nix.add('leaf', 'l'.repeat(200_000))
  const root = await nix.add('root', 'r', { references: ['self', leaf] })
  return { leaf, root }
}

const never = new AbortController().signal
const empty = Promise.resolve(undefined)
const narinfoUrl = (path: string) => `/nix/${hashPartOf(path)}.narinfo`
const field = (body: string, name: string) => new RegExp(`^${name}: (.*)$`, 'm').exec(body)?.[1] ?? ''
const narUrl = (narinfo: string) => `/nix/${field(narinfo, 'URL')}`

it('says what kind of cache it is', async () => {
  using nix = new FakeNix()
  await using here = new Receiver(nix.store)
  const { body, statusCode } = await here.server.inject('/nix/nix-cache-info')
  expect(statusCode).toBe(200)
  expect(body).toBe(`StoreDir: ${nix.directory}\nWantMassQuery: 1\nPriority: 30\n`)
})

it('answers for an own published path from the store, signed with the own key', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  await here.publish(root)
  for (const path of [root, leaf]) {
    const { body, statusCode } = await here.server.inject(narinfoUrl(path))
    expect(statusCode).toBe(200)
    const info = nix.store.info(path)
    expect(field(body, 'StorePath')).toBe(path)
    expect(field(body, 'NarSize')).toBe(`${info?.narSize}`)
    expect(isSignedBy(here.key.publicKey, info as never, field(body, 'Sig'))).toBe(true)
    const nar = await here.server.inject(narUrl(body))
    expect(sha256(nar.rawPayload)).toBe(info?.narHash)
    expect(nar.headers).toMatchObject({ 'accept-ranges': 'bytes', 'content-length': `${info?.narSize}` })
  }
  expect(here.blobs.blobs.size).toBe(2)
  expect(here.substituter.counts).toEqual({ hits: 2, misses: 0 })
})

it('answers for a path of a peer whose key is trusted, under the own signature, and fetches ahead', async () => {
  using nix = new FakeNix()
  using empty = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  expect(empty.store.info(root)).toBeUndefined()
  const other = await publisher('peer-a', nix.store, root)
  here.meet(other)
  here.trust.add(other.key.publicKey.text)
  for (const path of [root, leaf]) {
    const { body, statusCode } = await here.server.inject(narinfoUrl(path))
    expect(statusCode).toBe(200)
    const info = nix.store.info(path)
    expect(isSignedBy(here.key.publicKey, info as never, field(body, 'Sig'))).toBe(true)
    expect(body).toContain(`Sig: ${other.key.publicKey.name}:`)
    await vi.waitFor(() => expect(here.blobs.has(info?.narHash ?? '')).toBe(true), SOON_MS_MAX)
    const nar = await here.server.inject(narUrl(body))
    expect(sha256(nar.rawPayload)).toBe(info?.narHash)
  }
})

it('answers 404 for what nobody publishes, and for what is no store path', async () => {
  using nix = new FakeNix()
  await using here = new Receiver(nix.store)
  const hash = 'a'.repeat(32)
  for (const url of [
    `/nix/${hash}.narinfo`,
    '/nix/x.narinfo',
    `/nix/${hash}.ls`,
    '/nix/nar/x.nar',
    `/nix/nar/${'0'.repeat(52)}.nar`,
  ]) {
    for (const method of ['GET', 'HEAD'] as const) {
      expect((await here.server.inject({ url, method })).statusCode, url).toBe(404)
    }
  }
  expect(here.substituter.counts.hits).toBe(0)
  expect(here.faults).toEqual([])
})

it('gives nothing by its hash alone, not even a folder that is stored as a NAR', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const source = await (await publisher('peer-a', nix.store, root)).holds.open(nix.store.info(root)?.narHash ?? '')
  if (source === undefined) throw new Error('no NAR')
  const nar = await here.blobs.write(undefined, source.read(0, source.sizeBytes, never), never)
  const secrets = ['{"Env":["PASSWORD=1"]}'.padEnd(100), 'short', ''].map((text) => Buffer.from(text))
  const others = await Promise.all(secrets.map((secret) => here.blobs.write(undefined, [secret], never)))
  const answers = async (digest: string) => {
    const url = `/nix/nar/${encodeNix32(Buffer.from(digest, 'hex'))}.nar`
    const both = (['GET', 'HEAD'] as const).map((method) => here.server.inject({ url, method }))
    return (await Promise.all(both)).map(({ statusCode }) => statusCode)
  }
  for (const { digest } of [nar, ...others]) expect(await answers(digest)).toEqual([404, 404])
})

it.each(['here', 'at a member'])('gives a stranger’s unsigned offer no access to a NAR that is %s', async (where) => {
  using nix = new FakeNix()
  const [claimed, other] = [await nix.add('claimed', 'a private folder'), await nix.add('other', 'a member’s path')]
  await using here = new Receiver(nix.store)
  const stranger = await publisher('stranger', nix.store, claimed)
  const member = await publisher('member', nix.store, other, undefined, 'home')
  const digest = nix.store.info(claimed)?.narHash ?? ''
  const source = await stranger.holds.open(digest)
  if (source === undefined) throw new Error('no NAR')
  await (where === 'here' ? here : member).blobs.write(undefined, source.read(0, source.sizeBytes, never), never)
  here.meet(member)
  here.meet({ ...stranger, holds: new Holdings([stranger.blobs]) })
  vi.spyOn(here.trust, 'judge').mockReturnValue({ ok: true, by: 'content', ca: '' })
  const url = narUrl((await here.server.inject(narinfoUrl(claimed))).body)
  for (const asked of [url, url.replace(hashPartOf(claimed), hashPartOf(other))])
    expect((await here.server.inject(asked)).statusCode).toBe(404)
  // Once it has supplied the bytes, they are served without it.
  here.meet(stranger)
  expect(sha256((await here.server.inject(url)).rawPayload)).toBe(digest)
  here.peers.peers.clear()
  expect((await here.server.inject(url)).statusCode).toBe(200)
})

it.each(['here', 'by a peer'])(
  'withholds the NAR of a path that lost its trust, though it is also published %s',
  async (where) => {
    using nix = new FakeNix()
    const [forged, twin] = [await nix.add('forged', 'the same'), await nix.add('twin', 'the same')]
    await using here = new Receiver(nix.store)
    const [thief, honest] = [await publisher('thief', nix.store, forged), await publisher('honest', nix.store, twin)]
    for (const one of where === 'here' ? [thief] : [thief, honest]) {
      here.meet(one)
      here.trust.add(one.key.publicKey.text)
    }
    if (where === 'here') await here.publish(twin)
    const urlOf = async (path: string) => narUrl((await here.server.inject(narinfoUrl(path))).body)
    const cached = await urlOf(forged)
    expect((await here.server.inject(cached)).statusCode).toBe(200)
    here.trust.remove(thief.key.publicKey.text)
    expect((await here.server.inject(await urlOf(twin))).statusCode).toBe(200)
    for (const method of ['GET', 'HEAD'] as const)
      expect((await here.server.inject({ url: cached, method })).statusCode).toBe(404)
  },
)

it('refuses a path that no trusted key signed, naming peer and reason, and takes it once the key is trusted', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const other = await publisher('peer-a', nix.store, root)
  here.meet(other)
  const { statusCode, body } = await here.server.inject(narinfoUrl(root))
  expect(statusCode).toBe(404)
  expect(body).toContain('peer-a')
  expect(body).toContain('does not trust')
  expect(here.faults).toMatchObject([{ peerId: 'peer-a', path: root, code: 'untrusted' }])
  expect(here.faults[0]?.next).toContain(`agent trust add ${other.key.publicKey.text}`)
  await here.server.inject(narinfoUrl(leaf))
  expect(here.faults).toHaveLength(1)
  here.trust.add(other.key.publicKey.text)
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
})

it('takes a path that a member signed who may, in the network where that is so', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const home = 'ab'.repeat(32)
  const other = await publisher('peer-a', nix.store, root, undefined, home)
  here.meet(other)
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(404)
  const { refused } = await here.substituter.offers.inspect(other.candidate)
  expect(refused).toContain(
    `signed by ${other.key.publicKey.name}, which this agent does not trust; it needs a signature`,
  )
  here.signers.set(OPEN_NETWORK_ID, [other.key.publicKey])
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(404)
  here.signers.set(home, [other.key.publicKey])
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
  expect(await here.substituter.offers.inspect(other.candidate)).toEqual({ signedBy: expect.any(String) })
})

it('refuses a forged narinfo, and takes the same path from an honest peer', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const honest = await publisher('peer-honest', nix.store, root)
  const liar = await publisher('peer-liar', nix.store, root, honest.key)
  await restate(liar, (manifest) => {
    for (const entry of manifest.paths) entry.nar = new Uint8Array(32).fill(7)
    return manifest
  })
  here.trust.add(honest.key.publicKey.text)
  here.meet(liar)
  const refused = await here.server.inject(narinfoUrl(root))
  expect(refused.statusCode).toBe(404)
  expect(here.faults).toMatchObject([{ peerId: 'peer-liar', path: root, code: 'forged' }])
  here.meet(honest)
  const { statusCode, body } = await here.server.inject(narinfoUrl(root))
  expect(statusCode).toBe(200)
  expect(sha256((await here.server.inject(narUrl(body))).rawPayload)).toBe(nix.store.info(root)?.narHash)
})

it('refuses manifests that are not what the record says', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const short = await publisher('peer-short', nix.store, root)
  await restate(short, (manifest) => manifest, [[]])
  const other = await publisher('peer-other', nix.store, leaf)
  other.candidate.body.cid = other.candidate.body.signatures
  here.meet(short)
  here.meet(other)
  expect((await here.server.inject(narinfoUrl(leaf))).statusCode).toBe(404)
  expect(here.faults.map(({ peerId, code }) => `${peerId} ${code}`).sort()).toEqual([
    'peer-other malformed',
    'peer-short malformed',
  ])
})

it('passes on no text of a peer that is not a signature or the content address', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const other = await publisher('peer-a', nix.store, root)
  here.trust.add(other.key.publicKey.text)
  const injected = 'x\nReferences: \nCA: fixed:r:sha256:0'
  const signatures = other.manifest.paths.map(({ path }) => [
    injected,
    `${other.key.publicKey.name}:AAAA\nStorePath: /x`,
    other.key.sign(nix.store.info(path) as never),
  ])
  await restate(
    other,
    (manifest) => {
      for (const entry of manifest.paths) entry.ca = injected
      return manifest
    },
    signatures,
  )
  here.meet(other)
  const { body, statusCode } = await here.server.inject(narinfoUrl(root))
  expect(statusCode).toBe(200)
  expect(body).not.toContain('CA:')
  expect(body.match(/^(StorePath|References|Sig):/gm)).toEqual(['StorePath:', 'References:', 'Sig:', 'Sig:'])
})

it('hands out a large NAR while it arrives', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  await using here = new Receiver(nix.store, { wholeBytesMax: 100_000 })
  const other = await publisher('peer-a', nix.store, root)
  here.trust.add(other.key.publicKey.text)
  here.meet(other)
  const open = vi.spyOn(here.peers, 'open')
  const digest = nix.store.info(leaf)?.narHash ?? ''
  const { body } = await here.server.inject(narinfoUrl(leaf))
  expect(here.blobs.has(digest)).toBe(false)
  expect(sha256((await here.server.inject(narUrl(body))).rawPayload)).toBe(digest)
  expect(open).toHaveBeenCalledOnce()
})

it('takes a corrupt NAR from nobody, and the honest one from the next peer', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const liar = await publisher('peer-liar', nix.store, root)
  const digest = nix.store.info(leaf)?.narHash ?? ''
  here.meet(liar, { lies: (asked) => asked === digest })
  here.trust.add(liar.key.publicKey.text)
  const { body } = await here.server.inject(narinfoUrl(leaf))
  const url = narUrl(body)
  expect((await here.server.inject(url)).statusCode).toBe(404)
  expect(here.log.events.find(({ event }) => event === 'nix.nar_failed')?.fields).toMatchObject({ path: leaf })
  expect(here.peers.faults[0]).toMatchObject({ peerId: 'peer-liar', digest })
  expect(here.substituter.pathOf(digest)).toBe(leaf)
  here.meet(await publisher('peer-honest', nix.store, root, liar.key))
  expect(sha256((await here.server.inject(url)).rawPayload)).toBe(digest)
})

it('answers within two seconds when a peer hangs, and at once the second time', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  here.meet(await publisher('peer-hung', nix.store, root), { hangs: true })
  const elapsedMs = stopwatch()
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(404)
  expect(elapsedMs()).toBeLessThan(2_000)
  const againMs = stopwatch()
  for (const path of [leaf, root]) expect((await here.server.inject(narinfoUrl(path))).statusCode).toBe(404)
  expect(againMs()).toBeLessThan(500)
})

it('does not wait for a hung peer when another answers', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  const larger = await nix.add('larger', 'x', { references: [root] })
  await using here = new Receiver(nix.store)
  here.meet(await publisher('peer-hung', nix.store, root), { hangs: true })
  const honest = await publisher('peer-honest', nix.store, larger)
  here.meet(honest)
  here.trust.add(honest.key.publicKey.text)
  const elapsedMs = stopwatch()
  expect((await here.server.inject(narinfoUrl(leaf))).statusCode).toBe(200)
  expect(elapsedMs()).toBeLessThan(1_000)
})

it('vouches by the chosen record, without waiting for a copy whose signatures never arrive', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const [copier, friend] = [await publisher('copier', nix.store, root), await publisher('friend', nix.store, root)]
  copier.candidate.body.signer = friend.candidate.body.signer
  here.meet(copier, { hangs: true })
  here.meet(friend)
  here.trust.add(friend.key.publicKey.text)
  // Decoys have crowded it out of the search.
  here.candidates.pop()
  // And it ranks last, since it is not connected yet.
  here.offline.add('friend')
  await here.substituter.offers.vouch(friend.candidate, soon())
  expect(here.peers.asked.map(({ peerId }) => peerId)).not.toContain('copier')
})

it('vouches for a whole closure, or says why not', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const signal = soon()
  const stranger = await publisher('peer-stranger', nix.store, root)
  await using alone = new Receiver(nix.store)
  await expect(alone.substituter.offers.vouch(stranger.candidate, signal)).rejects.toMatchObject({
    code: 'not-found',
  })
  here.meet(stranger)
  await expect(here.substituter.offers.vouch(stranger.candidate, signal)).rejects.toMatchObject({
    code: 'not-allowed',
    message: expect.stringMatching(/peer-stranger: .*does not trust/),
    next: expect.stringContaining(`agent trust add ${stranger.key.publicKey.text}`),
  })
  // The same content, so the same CID, with the signatures of somebody who is trusted.
  const friend = await publisher('peer-friend', nix.store, root)
  here.meet(friend)
  here.trust.add(friend.key.publicKey.text)
  expect(await here.substituter.offers.vouch(stranger.candidate, signal)).toContain(friend.candidate.body.signatures)

  // A copy of the record with another root, which has the same hash part so that the honest one is found.
  const copy = { ...friend.candidate, body: { ...friend.candidate.body, root: `${root}-evil` } }
  await expect(here.substituter.offers.vouch(copy, signal)).rejects.toThrow('that of another')
  expect(await here.substituter.offers.inspect(copy)).toEqual({ refused: expect.stringContaining('that of another') })

  // One path of the closure forged, and not the one that it is named after.
  await using other = new Receiver(nix.store)
  const liar = await publisher('peer-liar', nix.store, root)
  await restate(liar, (manifest) => {
    for (const entry of manifest.paths) if (entry.path !== root) entry.sizeBytes += 8
    return manifest
  })
  other.meet(liar)
  other.trust.add(liar.key.publicKey.text)
  const forged = { code: 'corrupt', message: expect.stringMatching(/peer-liar: .*leaf: its signature/) }
  await expect(other.substituter.offers.vouch(liar.candidate, signal)).rejects.toMatchObject(forged)
  expect(other.faults).toMatchObject([{ peerId: 'peer-liar', code: 'forged' }])
})

it('neither advises the key of a publisher that was not chosen, nor waits for one while another has signatures', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const publish = (peerId: string) => publisher(peerId, nix.store, root)
  const [offline, copier, silent, friend] = await Promise.all([
    publish('offline'),
    publish('copier'),
    publish('silent'),
    publish('friend'),
  ])
  here.meet(copier)
  const vouch = ({ candidate }: typeof friend) => here.substituter.offers.vouch(candidate, soon())
  await expect(vouch(offline)).rejects.toMatchObject({ code: 'not-found', next: undefined })
  expect(here.faults).toEqual([])
  silent.candidate.body.signer = friend.candidate.body.signer
  here.meet(silent, { hangs: true })
  here.meet(friend)
  here.trust.add(friend.key.publicKey.text)
  expect(await vouch(copier)).toEqual([friend.candidate.body.signatures])
})

it('checks no signature of a path that its content proves, and stops vouching when cancelled', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const stranger = await publisher('stranger', nix.store, root)
  await restate(stranger, (manifest) => ({
    ...manifest,
    paths: manifest.paths.map((one) => ({ ...one, ca: `fixed:r:sha256:${encodeNix32(one.nar)}` })),
  }))
  here.meet(stranger)
  const cancel = new AbortController()
  const judge = vi.spyOn(here.trust, 'judge').mockImplementation(() => {
    // Longer than one slice.
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10)
    cancel.abort(new Error('cancelled'))
    return { ok: true, by: 'content', ca: '' }
  })
  await expect(here.substituter.offers.vouch(stranger.candidate, cancel.signal, { byHash: true })).rejects.toThrow(
    'cancelled',
  )
  expect(judge.mock.calls.map(([, signatures]) => signatures)).toEqual([[]])
})

describe('in several networks', () => {
  const CLOSED = 'c1'.repeat(32)

  it('asks in each only whom its records name, and takes a NAR from another when the first fails', async () => {
    using nix = new FakeNix()
    const { root } = await closureOn(nix)
    await using here = new Receiver(nix.store)
    const key = CacheKey.ephemeral('builder')
    here.trust.add(key.publicKey.text)
    const isManifest = (digest: string) => digest !== nix.store.info(root)?.narHash
    const member = await publisher('peer-member', nix.store, root, key, CLOSED)
    const open = await publisher('peer-open', nix.store, root, key)
    here.meet(member)
    here.meet(open)
    // The member has the manifest, and no NAR.
    const half = { open: (digest: string) => (isManifest(digest) ? member.holds.open(digest) : empty) }
    here.peers.peers.set('peer-member', { holds: half })
    here.holders.set(OPEN_NETWORK_ID, ['peer-of-the-dht'])
    const url = narUrl((await here.server.inject(narinfoUrl(root))).body)
    expect(sha256((await here.server.inject(url)).rawPayload)).toBe(nix.store.info(root)?.narHash)
    const asked = new Set(here.peers.asked.map(({ peerId, network }) => `${peerId} ${network}`))
    expect(asked).toContain(`peer-member ${CLOSED}`)
    expect(asked).toContain(`peer-open ${OPEN_NETWORK_ID}`)
    for (const one of asked) {
      const [peerId, network] = one.split(' ')
      expect(network, one).toBe(peerId === 'peer-member' ? CLOSED : OPEN_NETWORK_ID)
    }
    expect(here.fetched.map(({ failure }) => failure)).toEqual([undefined])
  })

  it('finds a member’s path that arrives while the node catches up after a start', async () => {
    using nix = new FakeNix()
    const { root } = await closureOn(nix)
    await using here = new Receiver(nix.store)
    const key = CacheKey.ephemeral('builder')
    here.trust.add(key.publicKey.text)
    here.caughtUp = async () => here.meet(await publisher('peer-member', nix.store, root, key, CLOSED))
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
  })

  it('asks nobody of one in another, where both publish the same', async () => {
    using nix = new FakeNix()
    const { root } = await closureOn(nix)
    await using here = new Receiver(nix.store)
    const key = CacheKey.ephemeral('builder')
    const member = await publisher('peer-member', nix.store, root, key, CLOSED)
    const open = await publisher('peer-open', nix.store, root, key)
    here.trust.add(key.publicKey.text)
    here.meet(member)
    here.meet(open)
    here.peers.peers.set('peer-member', { holds: { open: () => empty } })
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
    const asked = here.peers.asked.map(({ peerId, network }) => `${peerId} ${network}`)
    expect(new Set(asked)).toEqual(new Set([`peer-member ${CLOSED}`, `peer-open ${OPEN_NETWORK_ID}`]))
  })

  it('vouches in a network only by what is published there', async () => {
    using nix = new FakeNix()
    const { root } = await closureOn(nix)
    await using here = new Receiver(nix.store)
    const signal = soon()
    const friend = await publisher('peer-friend', nix.store, root, undefined, CLOSED)
    const stranger = await publisher('peer-stranger', nix.store, root)
    here.meet(friend)
    here.meet(stranger)
    here.trust.add(friend.key.publicKey.text)
    await expect(here.substituter.offers.vouch(stranger.candidate, signal)).rejects.toMatchObject({
      code: 'not-allowed',
    })
    expect(here.peers.asked.map(({ peerId }) => peerId)).not.toContain('peer-friend')
    await here.substituter.offers.vouch(friend.candidate, signal)
  })

  it('is not kept from the publishers of one by however many there are in another', async () => {
    using nix = new FakeNix()
    const { root } = await closureOn(nix)
    await using here = new Receiver(nix.store)
    for (let nth = 0; nth < 20; nth++) here.meet(await publisher(`peer-${nth}`, nix.store, root))
    const friend = await publisher('peer-friend', nix.store, root, undefined, CLOSED)
    here.meet(friend)
    here.trust.add(friend.key.publicKey.text)
    // What they all say is who signed it.
    for (const { body } of here.candidates) body.signer = friend.key.publicKey.text
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
  })
})

it('stays up, and answers 404, when a part that it needs fails', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  here.candidates.push(null as never)
  vi.spyOn(here.published, 'byHashPart').mockImplementation(() => {
    throw new Error('disk on fire')
  })
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(404)
  expect(here.log.events.at(-1)).toMatchObject({ event: 'nix.narinfo_failed' })
})

it('finds the NAR of an answer that Nix remembers from before the agent was started', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  const other = await publisher('peer-a', nix.store, root)
  let url = ''
  {
    await using before = new Receiver(nix.store)
    before.meet(other)
    before.trust.add(other.key.publicKey.text)
    url = narUrl((await before.server.inject(narinfoUrl(root))).body)
  }
  await using here = new Receiver(nix.store)
  here.meet(other)
  here.trust.add(other.key.publicKey.text)
  const size = (await here.server.inject({ url, method: 'HEAD' })).headers['content-length']
  expect(size).toBe(`${nix.store.info(root)?.narSize}`)
  expect(sha256((await here.server.inject(url)).rawPayload)).toBe(nix.store.info(root)?.narHash)
})

it('drops a blob that rotted on disk instead of handing it out whole, and fetches it again', async () => {
  using nix = new FakeNix()
  const { leaf, root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const other = await publisher('peer-a', nix.store, root)
  here.meet(other)
  here.trust.add(other.key.publicKey.text)
  const digest = nix.store.info(leaf)?.narHash ?? ''
  const url = narUrl((await here.server.inject(narinfoUrl(leaf))).body)
  await vi.waitFor(() => expect(here.blobs.has(digest)).toBe(true), SOON_MS_MAX)
  const rotten = Buffer.from(here.blobs.blobs.get(digest) as Buffer)
  rotten[1000] = 0xff
  here.blobs.blobs.set(digest, rotten)
  // What has just come is not looked at again.
  here.aheadMs = 10 * 60_000
  await expect(here.server.inject(url)).rejects.toThrow('does not match its digest')
  expect(sha256((await here.server.inject(url)).rawPayload)).toBe(digest)
})

it('gives ranges, and says which there are', async () => {
  using nix = new FakeNix()
  const { leaf, root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  await here.publish(root)
  const url = narUrl((await here.server.inject(narinfoUrl(leaf))).body)
  const whole = (await here.server.inject(url)).rawPayload
  const size = whole.byteLength
  const ranges: [string, number, Buffer | undefined][] = [
    ['bytes=100-', 206, whole.subarray(100)],
    ['bytes=100-199', 206, whole.subarray(100, 200)],
    ['bytes=0-0', 206, whole.subarray(0, 1)],
    ['bytes=-16', 206, whole.subarray(-16)],
    [`bytes=10-${size * 2}`, 206, whole.subarray(10)],
    [`bytes=${size}-`, 416, undefined],
    ['bytes=-0', 416, undefined],
    ['bytes=5-4', 416, undefined],
    ['bytes=0-1,5-6', 200, whole],
    ['lines=1-2', 200, whole],
  ]
  for (const [range, status, expected] of ranges) {
    const { statusCode, rawPayload, headers } = await here.server.inject({ url, headers: { range } })
    expect(statusCode, range).toBe(status)
    if (expected) expect(rawPayload.equals(expected), range).toBe(true)
    if (status === 416) expect(headers['content-range']).toBe(`bytes */${size}`)
    if (status === 206) expect(headers['content-range']).toMatch(new RegExp(`^bytes \\d+-\\d+/${size}$`))
  }
})

it('stops fetching when nobody waits any more', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const other = await publisher('peer-a', nix.store, root)
  here.meet(other)
  here.trust.add(other.key.publicKey.text)
  const base = await here.listen()
  const narinfo = await (await fetch(`${base}/${hashPartOf(leaf)}.narinfo`)).text()
  await vi.waitFor(() => expect(here.blobs.has(nix.store.info(leaf)?.narHash ?? '')).toBe(true), SOON_MS_MAX)
  here.blobs.blobs.delete(nix.store.info(leaf)?.narHash ?? '')
  here.peers.peers.set('peer-a', { holds: other.holds, hangs: true })
  const hangUp = new AbortController()
  const asked = here.peers.asked.length
  const waiting = fetch(`${base}/${field(narinfo, 'URL')}`, { signal: hangUp.signal }).catch(() => 'gone')
  await vi.waitFor(() => expect(here.peers.asked.length).toBeGreaterThan(asked), SOON_MS_MAX)
  hangUp.abort()
  expect(await waiting).toBe('gone')
  await vi.waitFor(() => expect(here.peers.cancelled).toBe(1), SOON_MS_MAX)
})

it('answers for what is known to be absent in well under ten milliseconds, among many artifacts', async () => {
  using nix = new FakeNix()
  await using here = new Receiver(nix.store)
  await here.server.inject(`/nix/${'a'.repeat(32)}.narinfo`)
  const elapsedMs = stopwatch()
  for (let nth = 0; nth < 100; nth++) {
    const hash = nth.toString().padStart(32, 'z')
    expect((await here.server.inject(`/nix/${hash}.narinfo`)).statusCode).toBe(404)
  }
  expect(elapsedMs() / 100).toBeLessThan(10)
})

it('hands on what there is no room to keep, manifests included, and nothing that failed otherwise', async () => {
  using nix = new FakeNix()
  const { root, leaf } = await closureOn(nix)
  const full = vi.fn(() => Promise.reject(new AgentError('limit', 'the quota is full of pins')))
  for (const wholeBytesMax of [undefined, 100_000]) {
    await using here = new Receiver(nix.store, { ...(wholeBytesMax && { wholeBytesMax }), isFull: full })
    const other = await publisher('peer-a', nix.store, root)
    here.trust.add(other.key.publicKey.text)
    here.meet(other)
    const { body } = await here.server.inject(narinfoUrl(leaf))
    expect(field(body, 'StorePath')).toBe(leaf)
    const nar = await here.server.inject(narUrl(body))
    expect(sha256(nar.rawPayload)).toBe(nix.store.info(leaf)?.narHash)
    expect(here.blobs.blobs.size).toBe(0)
  }
  expect(full).toHaveBeenCalled()
  full.mockImplementation(() => Promise.reject(new AgentError('not-found', 'nobody has it')))
  await using here = new Receiver(nix.store, { isFull: full })
  const other = await publisher('peer-a', nix.store, root)
  here.trust.add(other.key.publicKey.text)
  here.meet(other)
  expect((await here.server.inject(narinfoUrl(leaf))).statusCode).toBe(404)
})

describe('with two signatures required', () => {
  it.each([
    ['built it too', 200],
    ['only fetched it', 404],
    ['is the same member', 404],
  ])('a path whose second signer %s is a %i', async (how, status) => {
    using nix = new FakeNix()
    const root = await nix.add('root', 'r')
    const first = await publisher('peer-a', nix.store, root)
    const key = CacheKey.ephemeral('peer-b')
    const info = nix.store.info(root) as PathInfo
    const fetched = { ...info, ultimate: false, signatures: [key.sign(info), first.key.sign(info)] }
    if (how === 'only fetched it') vi.spyOn(nix.store, 'closure').mockReturnValue([fetched])
    const second = await publisher('peer-b', nix.store, root, key)
    await using here = new Receiver(nix.store)
    here.trust.configure([], 2)
    const keys = [first, second].map((one) => ({
      ...one.key.publicKey,
      member: how === 'is the same member' ? 'both' : one.peerId,
    }))
    here.signers.set(OPEN_NETWORK_ID, keys)
    here.meet(first)
    here.meet(second)
    expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(status)
    expect(here.faults).toHaveLength(status === 200 ? 0 : 2)
    // A pin needs both blobs, although their signatures are known by now.
    expect(await here.substituter.offers.vouch(first.candidate, soon()).catch(() => [])).toHaveLength(
      status === 200 ? 2 : 0,
    )
  })
})

it.each([1, 20])('finds a trusted path behind twenty decoys of %i publishers', async (publishers) => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const honest = await publisher('honest', nix.store, root)
  const key = CacheKey.ephemeral('decoy')
  here.trust.add(honest.key.publicKey.text)
  for (let nth = 0; nth < 20; nth++) {
    const decoy = await publisher(`stranger-${nth % publishers}`, nix.store, root, key)
    decoy.candidate.body.signer = honest.key.publicKey.text
    here.meet(decoy)
  }
  here.meet(honest)
  // Decoys under different keys are known only once they have been refused.
  if (publishers > 1) await here.server.inject(narinfoUrl(root))
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
})

it.each(['loaded', 'missing'])('finds a path behind decoys that name a %s closure', async (kind) => {
  using nix = new FakeNix()
  await using here = new Receiver(nix.store)
  const [first, second] = [await nix.add('first', '1'), await nix.add('second', '2')]
  const [earlier, honest] = [await publisher('earlier', nix.store, first), await publisher('honest', nix.store, second)]
  for (const { key } of [earlier, honest]) here.trust.add(key.publicKey.text)
  here.meet(earlier)
  expect((await here.server.inject(narinfoUrl(first))).statusCode).toBe(200)
  const { cid, signatures } = earlier.candidate.body
  const body = { ...honest.candidate.body, signatures, cid: kind === 'loaded' ? cid : manifestCid(Uint8Array.of(1)) }
  for (let nth = 0; nth < 16; nth++) here.candidates.push({ ...honest.candidate, peerId: `decoy-${nth}`, body })
  if (kind === 'missing') Object.assign(honest.candidate, { tier: 1 })
  here.meet(honest)
  expect((await here.server.inject(narinfoUrl(second))).statusCode).toBe(200)
})

it("fetches few manifests per lookup once strangers' decoys have used up their share, and still finds an honest path", async () => {
  using nix = new FakeNix()
  await using here = new Receiver(nix.store)
  const load = vi.spyOn(here.closures, 'load')
  const offer = async (name: string) => {
    const path = await nix.add(name, name)
    return { path, honest: await publisher('honest', nix.store, path) }
  }
  for (let round = 0; round < 20; round++) {
    const { path, honest } = await offer(`path-${round}`)
    for (let nth = 0; nth < 16; nth++) {
      const body = { ...honest.candidate.body, cid: manifestCid(Uint8Array.of(round, nth)) }
      here.candidates.push({ ...honest.candidate, peerId: `decoy-${round}-${nth}`, body })
    }
    expect((await here.substituter.narinfo(hashPartOf(path), { mayPush: true, signal: never })).narinfo).toBeUndefined()
  }
  expect(load.mock.calls.length).toBeLessThan(20 * 16)
  const { path, honest } = await offer('real')
  here.trust.add(honest.key.publicKey.text)
  here.meet(honest)
  expect((await here.substituter.narinfo(hashPartOf(path), { mayPush: true, signal: never })).narinfo?.path).toBe(path)
})

it('checks few signatures over few references, whatever strangers offer, and still finds the honest one', async () => {
  using nix = new FakeNix()
  const { root } = await closureOn(nix)
  await using here = new Receiver(nix.store)
  const honest = await publisher('honest', nix.store, root)
  here.trust.add(honest.key.publicKey.text)
  const forged = Array.from(
    { length: 8 },
    (_, nth) => `${honest.key.publicKey.name}:${Buffer.alloc(64, nth).toString('base64')}`,
  )
  const padding = Array.from(
    { length: 1_200 },
    (_, nth) => `${nix.directory}/${`${nth}`.padStart(32, '0')}-${'x'.repeat(200)}`,
  )
  const references = padding.map((_, nth) => nth)
  const paths = [...padding, root].map((path) => ({
    path,
    nar: new Uint8Array(32),
    sizeBytes: 1,
    references: path === root ? references : [],
  }))
  const liar = await publisher('liar', nix.store, root)
  await restate(
    liar,
    (manifest) => ({ ...manifest, root: padding.length, paths }),
    paths.map(({ path }) => (path === root ? forged : [])),
  )
  for (let nth = 0; nth < 8; nth++) here.meet(liar)
  await here.closures.load({ ...liar.candidate, sources: () => ['liar'] }, never)
  const judge = vi.spyOn(here.trust, 'judge')
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(404)
  expect(judge.mock.calls.map(([, signatures]) => signatures.length)).toEqual([1])
  here.meet(honest)
  expect((await here.server.inject(narinfoUrl(root))).statusCode).toBe(200)
})
