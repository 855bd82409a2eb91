/** What the local Nix is answered of paths that are in peers' stores and were published by nobody. */
import { beforeEach, describe, expect, it } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { CacheKey, isSignedBy } from '../../../../../agent/features/nix/formats/signing.ts'
import type { Holder } from '../../../../../agent/features/nix/store/filters.ts'
import type { StorePath } from '../../../../../agent/features/nix/store/store-paths.ts'
import { stopwatch } from '../../../../support/waiting.ts'
import { publisher, Receiver } from '../cache.ts'
import { FakeNix, hashPartOf } from '../nix-database.ts'
import { sha256 } from '../peers.ts'

const HOME = 'ab'.repeat(32)
const builder = CacheKey.ephemeral('builder')
const field = (body: string, name: string) => new RegExp(`^${name}: (.*)$`, 'm').exec(body)?.[1] ?? ''
let asked: string[]
beforeEach(() => {
  asked = []
})

/** A receiver, and a path that is in the stores of these peers. */
async function made(nix: FakeNix, peerIds: readonly string[], say: (path: StorePath) => StorePath = (path) => path) {
  const leaf = await nix.add('leaf', 'l'.repeat(100_000))
  const info = nix.store.info(leaf)
  if (!info) throw new Error('it was just added')
  const deriver = `${nix.directory}/${'0'.repeat(32)}-leaf.drv`
  const truth: StorePath = { ...info, signatures: [builder.sign(info)], deriver }
  const here = new Receiver(nix.store)
  const holders = peerIds.map((peerId): Holder => ({ peerId, signer: builder.publicKey.text, network: HOME }))
  here.storesOf = (hashPart) => (hashPart === hashPartOf(leaf) ? holders : [])
  here.askStore = async (peerId, network, hashPart) => {
    asked.push(`${peerId} ${network === HOME} ${hashPart === hashPartOf(leaf)}`)
    return peerId.startsWith('empty') ? undefined : say(truth)
  }
  const { holds } = await publisher('nobody', nix.store, leaf)
  for (const peerId of peerIds) here.peers.peers.set(peerId, { holds })
  return { here, leaf, info, url: `/nix/${hashPartOf(leaf)}.narinfo` }
}

describe('a path in the stores of peers', () => {
  it('is answered for when it is believed, and its NAR comes from any of them', async () => {
    using nix = new FakeNix()
    const { here, info, url } = await made(nix, ['empty-1', 'full-1', 'full-2'])
    await using _here = here
    here.signers.set(HOME, [builder.publicKey])
    const { body, statusCode } = await here.server.inject(url)
    expect(statusCode).toBe(200)
    expect(field(body, 'StorePath')).toBe(info.path)
    expect(field(body, 'Deriver')).toBe(`${'0'.repeat(32)}-leaf.drv`)
    expect(isSignedBy(here.key.publicKey, info, field(body, 'Sig'))).toBe(true)
    const nar = await here.server.inject(`/nix/${field(body, 'URL')}`)
    expect(sha256(nar.rawPayload)).toBe(info.narHash)
    expect(here.peers.asked.every(({ network }) => network === HOME)).toBe(true)
    // By now the first has been asked too, for what it does not have: that is no fault.
    expect(here.faults).toEqual([])
  })

  it("has only what trusted keys signed when the store is a stranger's", async () => {
    using nix = new FakeNix()
    const other = CacheKey.ephemeral('other')
    const { here, url, info } = await made(nix, ['stranger'], (path) => ({
      ...path,
      signatures: [other.sign({ ...path, narSize: 1 }), CacheKey.ephemeral('unknown').sign(path), ...path.signatures],
      ca: `fixed:r:sha256:${'0'.repeat(52)}`,
    }))
    await using _here = here
    for (const { publicKey } of [builder, other]) here.trust.add(publicKey.text)
    here.storesOf = () => [{ peerId: 'stranger', signer: '', network: OPEN_NETWORK_ID }]
    const { body } = await here.server.inject(url)
    expect(body.match(/^(Deriver|Sig|CA): .*/gm)).toEqual([here.key, builder].map((key) => `Sig: ${key.sign(info)}`))
  })

  it('is refused, and told of, when nobody who is trusted signed it', async () => {
    using nix = new FakeNix()
    const { here, url, info } = await made(nix, ['full-1'])
    await using _here = here
    const { body, statusCode } = await here.server.inject(url)
    expect([statusCode, body]).toEqual([404, expect.stringContaining(`full-1: ${info.path}: it is signed by builder`)])
    expect(here.faults).toMatchObject([
      { peerId: 'full-1', code: 'untrusted', next: expect.stringContaining('agent trust add') },
    ])
    // In another network that key may sign; here it may not.
    here.signers.set('cd'.repeat(32), [builder.publicKey])
    expect((await here.server.inject(url)).statusCode).toBe(404)
  })

  it('is not taken when it was altered, or is of another store', async () => {
    using nix = new FakeNix()
    const altered = await made(nix, ['liar'], (path) => ({ ...path, narSize: path.narSize + 1 }))
    await using _one = altered.here
    altered.here.signers.set(HOME, [builder.publicKey])
    expect((await altered.here.server.inject(altered.url)).statusCode).toBe(404)
    expect(altered.here.faults).toMatchObject([{ code: 'forged' }])
    const elsewhere = await made(nix, ['other'], (path) => ({
      ...path,
      path: path.path.replace(nix.directory, '/gnu/store'),
    }))
    await using _two = elsewhere.here
    elsewhere.here.signers.set(HOME, [builder.publicKey])
    expect((await elsewhere.here.server.inject(elsewhere.url)).statusCode).toBe(404)
  })

  it('is asked of nobody when no filter has it', async () => {
    using nix = new FakeNix()
    const { here } = await made(nix, ['full-1'])
    await using _here = here
    const { statusCode } = await here.server.inject(`/nix/${'0'.repeat(32)}.narinfo`)
    expect([statusCode, asked]).toEqual([404, []])
  })

  it.each([
    ['a connected member', HOME, 200],
    ['no stranger', OPEN_NETWORK_ID, 404],
  ])('is waited for longer from %s', async (_who, network, status) => {
    using nix = new FakeNix()
    const { here, url } = await made(nix, ['slow'])
    await using _here = here
    here.trust.add(builder.publicKey.text)
    here.storesOf = () => [{ peerId: 'slow', signer: '', network }]
    const { askStore } = here
    here.askStore = (peerId, network, hashPart, signal, isPatient) =>
      isPatient ? askStore(peerId, network, hashPart, signal) : Promise.reject(new Error('late'))
    expect((await here.server.inject(url)).statusCode).toBe(status)
  })

  it('is asked only once of a member that lacks it', async () => {
    using nix = new FakeNix()
    const { here, url } = await made(nix, ['empty-1'])
    await using _here = here
    expect([(await here.server.inject(url)).statusCode, asked.length]).toEqual([404, 1])
  })

  it('is waited for within the budget, however many offline members are silent', async () => {
    using nix = new FakeNix()
    const { here, url } = await made(nix, ['mute-1', 'mute-2', 'mute-3'])
    await using _here = here
    for (const nth of [1, 2, 3]) here.offline.add(`mute-${nth}`)
    here.askStore = (_peerId, _network, _hashPart, signal) =>
      new Promise((_resolve, reject) => signal.addEventListener('abort', () => reject(new Error('late'))))
    const elapsedMs = stopwatch()
    expect((await here.server.inject(url)).statusCode).toBe(404)
    expect(elapsedMs()).toBeLessThan(3_000)
  })
})
