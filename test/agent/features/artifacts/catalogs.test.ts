/** The artifacts of several networks as one. */
import { describe, expect, it, vi } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { Nodes } from '../../../../agent/engine/catalog/nodes.ts'
import { ephemeralNodeKey, type NodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { ARTIFACT_KIND, Artifacts } from '../../../../agent/features/artifacts/artifacts.ts'
import { Catalogs } from '../../../../agent/features/artifacts/catalogs.ts'
import { type ArtifactBody, fileCid, manifestCid, pathPrefix } from '../../../../protocols/artifact/artifact.ts'
import { OPEN_NETWORK } from '../../../../protocols/records/record.ts'
import { makeStore, recordBy } from '../../engine/catalog/catalog.ts'

const [me, alice] = [ephemeralNodeKey(), ephemeralNodeKey()]
const body = (digit: string): ArtifactBody => ({
  type: 'file',
  cid: fileCid(digit.repeat(64)),
  sizeBytes: 1,
  description: '',
})
const hashPart = '0c4x4m2lmm6ys4ybj6zaq5xxgm3l2hvm'
const closure: ArtifactBody = {
  type: 'nix',
  cid: manifestCid(Buffer.from('manifest')),
  sizeBytes: 5,
  description: '',
  root: `/nix/store/${hashPart}-hello`,
  signatures: manifestCid(Buffer.from('signatures')),
  signer: 'k-1:AAAA',
  paths: Uint8Array.from(pathPrefix(hashPart)),
}

/** Two networks of one node: the open one, and a closed one called home, of which it is a member unless said otherwise. */
function makeCatalogs(isMember = true, isJoining = false) {
  const made = [OPEN_NETWORK, new Uint8Array(32).fill(7) as Uint8Array].map((network) => {
    const store = makeStore({ network, key: me })
    const artifacts = new Artifacts({ db: store.db, records: store.records, nodes: new Nodes(store.records) })
    let seq = 0
    const hear = (name: string, what: ArtifactBody, key: NodeKey = alice) =>
      store.records.accept(recordBy(key, { network, kind: ARTIFACT_KIND, name, body: what, seq: ++seq }).bytes)
    return { ...store, artifacts, hear, network: Buffer.from(network).toString('hex') }
  })
  const [open, home] = made as [(typeof made)[0], (typeof made)[0]]
  const catalogs = new Catalogs({
    joined: () => (isMember ? [{ id: home.network, name: 'home' }] : []),
    closed: () => [
      { members: { isMember: (key: Uint8Array) => alice.publicKey.every((byte, at) => byte === key[at]) } } as never,
    ],
    isAlone: () => !isMember && !isJoining,
    byDefault: () => (isMember ? { id: home.network, name: 'home' } : undefined),
    missingByDefault: () => undefined,
    machineCalled: () => undefined,
  })
  catalogs.add('open', open.artifacts)
  catalogs.add('home', home.artifacts)
  const found = (words: string, network?: string, limit = 20) =>
    catalogs
      .search(words, limit, network)
      .artifacts.map((one) => `${one.name} ${one.network === open.network ? 'open' : 'home'}`)
  const dispose = () => {
    for (const one of made) one[Symbol.dispose]()
  }
  return { open, home, catalogs, found, [Symbol.dispose]: dispose }
}

describe('several networks', () => {
  it('resolve a member’s artifact although strangers make its name ambiguous', () => {
    using all = makeCatalogs()
    all.home.hear('tool', body('1'))
    vi.spyOn(all.open.artifacts, 'meanings').mockImplementation(() => {
      throw new AgentError('usage', 'ambiguous')
    })
    const ref = `${alice.peerId}/tool`
    expect(all.catalogs.resolve(ref).network).toBe(all.home.network)
    expect(() => all.catalogs.resolve(ref, all.open.network)).toThrow('ambiguous')
  })

  it('list what members share before a stranger’s exact match', () => {
    using all = makeCatalogs()
    for (const name of ['backup-2025', 'backup-2026']) all.home.hear(name, body('1'))
    all.open.hear('backup', body('2'), ephemeralNodeKey())
    expect(all.found('backup').map((one) => one.split(' ')[1])).toEqual(['home', 'home', 'open'])
  })

  it('are searched together, best first, or one by itself', () => {
    using all = makeCatalogs()
    for (const name of ['web-a', 'web-b', 'web-c']) all.open.hear(name, body('1'))
    all.home.hear('web', body('2'))
    all.home.hear('web-d', body('3'))
    expect(all.found('web')[0]).toBe('web home')
    expect(all.found('web')).toHaveLength(5)
    expect(all.found('web', all.home.network)).toEqual(['web home', 'web-d home'])
    expect(all.found('web', undefined, 3)).toHaveLength(3)
    expect(all.catalogs.search('web', 3).truncated).toBe(true)
    expect(all.catalogs.search('web', 5).truncated).toBe(false)
    expect(() => all.catalogs.search('web', 5, 'ff')).toThrow(expect.objectContaining({ code: 'not-found' }))
  })

  it('are searched without reading a record, even to suggest a name', () => {
    using all = makeCatalogs()
    all.open.hear('web-a', body('1'))
    const get = vi.spyOn(all.open.records, 'get')
    const { artifacts } = all.catalogs.search('web', 5)
    expect(() => all.catalogs.resolve('web', all.open.network)).toThrow('no artifact web')
    expect(get).not.toHaveBeenCalled()
    expect(artifacts.map((one) => all.catalogs.open(one))).toMatchObject([{ body: { type: 'file' } }])
  })

  it('list the same content under the same name once each', () => {
    using all = makeCatalogs()
    all.open.hear('hello', body('1'))
    all.home.hear('hello', body('1'))
    expect(all.found('hello').sort()).toEqual(['hello home', 'hello open'])
    expect(all.catalogs.count()).toEqual({ own: 0, known: 2 })
  })

  it('show what is newest when nothing is typed', () => {
    using all = makeCatalogs()
    all.open.artifacts.announce('first', body('1'))
    all.home.clock.at += 1_000
    all.home.artifacts.announce('second', body('2'))
    all.open.clock.at += 2_000
    all.open.artifacts.announce('third', body('3'))
    expect(all.found('')).toEqual(['third open', 'second home', 'first open'])
    expect(all.catalogs.own().map(({ name }) => name)).toEqual(['first', 'third', 'second'])
    expect(all.catalogs.own(all.home.network).map(({ name }) => name)).toEqual(['second'])
  })

  it('mean different things by a name only when the content differs', () => {
    using all = makeCatalogs()
    all.open.hear('hello', body('1'))
    all.home.hear('hello', body('1'))
    expect(all.catalogs.resolve('hello').network).toBe(all.home.network)
    expect(all.catalogs.resolve('hello', all.open.network).network).toBe(all.open.network)
    expect(all.catalogs.holders(body('1').cid.toString())).toEqual([alice.peerId])
    all.open.artifacts.announce('hello', body('2'))
    const usage = expect.objectContaining({ code: 'usage', next: expect.stringContaining('--network') })
    expect(() => all.catalogs.resolve('hello')).toThrow(usage)
    expect(() => all.catalogs.resolve('hello')).toThrow(/in home.*in open|in open.*in home/)
    expect(all.catalogs.resolve('hello', all.home.network).cid).toBe(body('1').cid.toString())
    expect(() => all.catalogs.resolve('nothing')).toThrow(expect.objectContaining({ code: 'not-found' }))
  })

  it('mean by a name what members share, and what strangers do only when the open network is named', () => {
    using all = makeCatalogs()
    const { catalogs, home, open } = all
    home.hear('holidays', body('1'))
    open.clock.at += 1_000
    open.hear('holidays', body('2'))
    expect(catalogs.resolve('holidays').cid).toBe(body('1').cid.toString())
    expect(all.found('holidays')).toEqual(['holidays home', 'holidays open'])
    home.records.accept(
      recordBy(alice, { network: home.records.network, kind: ARTIFACT_KIND, name: 'holidays', deleted: true, seq: 9 })
        .bytes,
    )
    const next = expect.stringContaining('`agent get holidays --network open`')
    expect(() => catalogs.resolve('holidays')).toThrow(expect.objectContaining({ code: 'not-found', next }))
    expect(() => catalogs.resolve(`${alice.peerId}/holidays`)).toThrow(/only in the open network/)
    expect(catalogs.resolve('holidays', open.network).cid).toBe(body('2').cid.toString())
    expect(() => catalogs.resolve(body('2').cid.toString())).toThrow(/only in the open network/)
    expect(catalogs.resolve(body('2').cid.toString(), open.network).name).toBe('holidays')
    catalogs.remove(home.network)
    expect(() => catalogs.resolve('holidays')).toThrow(/only in the open network/)
  })

  it('mean what anybody shares on a node that is in the open network only', () => {
    using all = makeCatalogs(false)
    all.open.hear('holidays', body('2'))
    expect(all.catalogs.resolve('holidays').cid).toBe(body('2').cid.toString())
  })

  it('prefer what this node shares itself', () => {
    using all = makeCatalogs()
    all.open.artifacts.announce('hello', body('1'))
    all.home.hear('hello', body('1'))
    expect(all.catalogs.resolve('hello')).toMatchObject({ isOwn: true, network: all.open.network })
  })

  it('mean by a CID the default network or this node’s own record, whatever another network lists', () => {
    using all = makeCatalogs()
    const { catalogs, home, open } = all
    const network = new Uint8Array(32).fill(8)
    using work = makeStore({ network, key: me })
    catalogs.add('work', new Artifacts({ db: work.db, records: work.records, nodes: new Nodes(work.records) }))
    const cid = body('2').cid.toString()
    work.records.accept(recordBy(alice, { network, kind: ARTIFACT_KIND, name: 'decoy', body: body('2') }).bytes)
    expect(() => catalogs.resolve(cid)).toThrow(expect.objectContaining({ code: 'not-found' }))
    home.hear('real', body('2'))
    expect(catalogs.resolve(cid).name).toBe('real')
    open.artifacts.announce('mine', body('2'))
    expect(catalogs.resolve(cid).name).toBe('mine')
  })

  it('prefer a member’s record in the open network to a stranger’s copy of it', () => {
    using all = makeCatalogs()
    for (const key of [ephemeralNodeKey(), alice, ephemeralNodeKey()]) {
      all.open.hear('notes', body('1'), key)
    }
    expect(all.catalogs.resolve('notes', all.open.network).peerId).toBe(alice.peerId)
  })

  it('each tell who may have a store path', () => {
    using all = makeCatalogs()
    all.open.hear('closure', closure)
    all.home.hear('closure', closure, ephemeralNodeKey())
    expect(all.catalogs.candidates(hashPart, 'closed')).toMatchObject([{ network: all.home.network }])
    expect(all.catalogs.candidates(hashPart, 'open')).toMatchObject([{ network: all.open.network }])
    expect(all.catalogs.holders(closure.cid.toString())).toHaveLength(2)
    expect(all.catalogs.holders(closure.cid.toString(), all.open.network)).toEqual([alice.peerId])
  })

  it('come and go', () => {
    using all = makeCatalogs()
    all.home.hear('hello', body('1'))
    all.catalogs.remove(all.home.network)
    expect(all.found('hello')).toEqual([])
    expect(() => all.catalogs.resolve('hello', all.home.network)).toThrow(
      expect.objectContaining({ code: 'not-found' }),
    )
    all.catalogs.add('home', all.home.artifacts)
    expect(all.found('hello')).toEqual(['hello home'])
  })
})

it('takes no bare name from a stranger while the first network is being joined', () => {
  using view = makeCatalogs(false, true)
  view.open.hear('setup', body('1'), ephemeralNodeKey())
  expect(() => view.catalogs.resolve('setup')).toThrow('strangers do')
})

it.each([
  ['holidys', /^Did you mean holidays/],
  ['holidays.home', /^To name the network/],
])('suggests a member’s artifact first when a stranger has published %s', (typed, hint) => {
  using view = makeCatalogs()
  view.home.hear('holidays', body('1'))
  view.open.hear(typed, body('2'), ephemeralNodeKey())
  expect(() => view.catalogs.resolve(typed)).toThrow(expect.objectContaining({ next: expect.stringMatching(hint) }))
})

it('suggests only the artifacts of the publisher that was named', () => {
  using view = makeCatalogs()
  const [gate, nas] = [ephemeralNodeKey(), ephemeralNodeKey()]
  view.home.hear('holidays', body('1'), gate)
  const hinting = (next: unknown) => expect.objectContaining({ next })
  expect(() => view.catalogs.resolve(`${gate.peerId}/holidys`)).toThrow(
    hinting(expect.stringContaining(`${gate.peerId}/holidays`)),
  )
  expect(() => view.catalogs.resolve(`${nas.peerId}/holidays`)).toThrow(
    hinting(expect.not.stringContaining('Did you mean')),
  )
})

it('looks up few of a stranger’s similar names to make a suggestion', () => {
  using view = makeCatalogs(false)
  for (let nth = 0; nth < 50; nth++) view.open.hear(`tool-${nth}`, body('1'), ephemeralNodeKey())
  const meanings = vi.spyOn(view.open.artifacts, 'meanings')
  expect(() => view.catalogs.resolve('somebody/tool')).toThrow()
  expect(meanings).toHaveBeenCalledTimes(4)
})
