/** The view of artifacts: announcing, searching, naming, and which of them may answer for a store path. */

import * as fc from 'fast-check'
import { describe, expect, it, vi } from 'vitest'
import { Nodes } from '../../../../agent/engine/catalog/nodes.ts'
import { queryOf, RANKED_MAX, Vocabulary, withFewRepeats } from '../../../../agent/engine/catalog/search-query.ts'
import { ephemeralNodeKey, type NodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import { ArtifactIndex, ROWS_MAX } from '../../../../agent/features/artifacts/artifact-index.ts'
import { ARTIFACT_KIND, ARTIFACT_LEASE_MS, Artifacts } from '../../../../agent/features/artifacts/artifacts.ts'
import { resolveVersion } from '../../../../agent/features/artifacts/versions.ts'
import { type ArtifactBody, fileCid, manifestCid, pathPrefix } from '../../../../protocols/artifact/artifact.ts'
import { DAY_MS, MINUTE_MS, makeStore, recordBy, START_MS, until } from '../../engine/catalog/catalog.ts'

const [alice, bob] = [ephemeralNodeKey(), ephemeralNodeKey()]
const fileBody = (digit: string, description = ''): ArtifactBody => ({
  type: 'file',
  cid: fileCid(digit.repeat(64)),
  sizeBytes: 1,
  description,
})
const hashParts = ['0c4x4m2lmm6ys4ybj6zaq5xxgm3l2hvm', 'sn0nbmqwbdn9bnqbdkjdqf8m1zs2iqp3'] as const
const nixBody = (paths: readonly string[], description = ''): ArtifactBody => ({
  type: 'nix',
  cid: manifestCid(Buffer.from(paths.join())),
  sizeBytes: 5,
  description,
  root: `/nix/store/${paths[0]}-hello`,
  signatures: manifestCid(Buffer.from('signatures')),
  signer: 'k-1:AAAA',
  paths: Buffer.concat(paths.map(pathPrefix).sort((a, b) => Buffer.compare(a, b))),
})

function makeView(mayPublish?: (publisher: Uint8Array) => boolean) {
  const store = makeStore()
  const nodes = new Nodes(store.records)
  const artifacts = new Artifacts({ db: store.db, records: store.records, nodes, ...(mayPublish && { mayPublish }) })
  const names = (words: string, limit = 20) => artifacts.search(words, limit).artifacts.map(({ name }) => name)
  const hear = (key: NodeKey, name: string, body: unknown, seq = 1) =>
    store.records.accept(recordBy(key, { kind: ARTIFACT_KIND, name, body, seq }).bytes)
  const call = (key: NodeKey, name: string, seq = 1) =>
    store.records.accept(
      recordBy(key, {
        kind: 'presence',
        name: 'node',
        seq: 10_000 + seq,
        body: { name, version: '1', capabilities: { system: 'x', cpus: 1, memoryBytes: 1 } },
      }).bytes,
    )
  return { ...store, nodes, artifacts, names, hear, call }
}

describe('this node’s artifacts', () => {
  it('are announced, listed, replaced and withdrawn', () => {
    using view = makeView()
    const announced = view.artifacts.announce('hello', fileBody('1', 'first'))
    expect(announced).toMatchObject({ name: 'hello', isOwn: true, expires: START_MS + ARTIFACT_LEASE_MS })
    view.artifacts.announce('hello', fileBody('2', 'second'))
    expect(view.artifacts.own().map(({ body }) => body.description)).toEqual(['second'])
    expect(view.artifacts.count()).toEqual({ own: 1, known: 1 })
    expect(view.artifacts.withdraw('hello')).toMatchObject([{ name: 'hello', cid: fileBody('2').cid.toString() }])
    expect(view.artifacts.own()).toEqual([])
    expect(view.artifacts.count()).toEqual({ own: 0, known: 0 })
    expect(view.names('hello')).toEqual([])
  })

  it('are withdrawn by CID under all their names, and only this node’s', () => {
    using view = makeView()
    view.artifacts.announce('a', fileBody('1'))
    view.artifacts.announce('b', fileBody('1'))
    view.hear(alice, 'c', fileBody('1'))
    expect(view.artifacts.withdraw(fileBody('1').cid.toString()).map(({ name }) => name)).toEqual(['a', 'b'])
    expect(view.names('')).toEqual(['c'])
    expect(() => view.artifacts.withdraw('c')).toThrow(expect.objectContaining({ code: 'not-found' }))
  })

  it('are withdrawn although this state directory does not know them', () => {
    using view = makeView()
    view.hear(view.key, 'lost', fileBody('1'))
    expect(view.artifacts.own()).toEqual([])
    expect(view.artifacts.withdraw('lost')).toMatchObject([{ name: 'lost', isOwn: true }])
    expect(view.names('')).toEqual([])
  })

  it.each(['', '.hidden', 'a b', 'a/b', 'ü', 'x'.repeat(129), 'a\n'])('cannot be called %j', (name) => {
    using view = makeView()
    expect(() => view.artifacts.announce(name, fileBody('1'))).toThrow(expect.objectContaining({ code: 'usage' }))
  })

  it('cannot be named after the CID of other content, and nor can those of others', () => {
    using view = makeView()
    const cid = fileBody('1').cid.toString()
    expect(() => view.artifacts.announce(cid, fileBody('2'))).toThrow('is the CID of other content')
    const inHex = `f${Buffer.from(fileBody('1').cid.bytes).toString('hex')}`
    for (const spelling of [cid, cid.toUpperCase(), inHex]) view.hear(alice, spelling, fileBody('2'))
    expect(view.names('')).toEqual([])
    view.artifacts.announce(cid, fileBody('1'))
    expect(view.names('')).toEqual([cid])
  })

  it('of a stranger is not found under a mistyped CID or a hash, except with its publisher', () => {
    using view = makeView()
    const cid = 'bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku'
    const hashes = ['a1'.repeat(32), `sha256-${'a1'.repeat(32)}`, `sha1-${'a1'.repeat(20)}`, `${'a1'.repeat(16)}-hello`]
    const storeHash = '0c0b8y8k4qhvd5f0n3sq8vzvbq7x9a2m'
    for (const mistake of [`${cid}.`, cid.slice(1), cid.slice(0, -1), ...hashes, storeHash, bob.peerId]) {
      view.hear(alice, mistake, fileBody('2'))
      expect(() => view.artifacts.resolve(mistake)).toThrow('is not a valid CID')
      expect(view.artifacts.resolve(`${alice.peerId}/${mistake}`).name).toBe(mistake)
      view.artifacts.announce(mistake, fileBody('3'))
      expect(view.artifacts.resolve(mistake).cid).toBe(fileBody('3').cid.toString())
    }
    const ordinary = `tool-${'a1'.repeat(20)}.tar.gz`
    view.hear(alice, ordinary, fileBody('2'))
    expect(view.artifacts.resolve(ordinary).name).toBe(ordinary)
  })

  it.each(['sha256-qc24VF', 'qc24VF'])('of a stranger called %s is not found under a hash that has a slash', (node) => {
    using view = makeView()
    const rest = 'E9WvTIZSG4IfpezOYbWwQcHsH+Jp6JGOCNSg='
    view.hear(alice, rest, fileBody('2'))
    view.call(alice, node)
    expect(() => view.artifacts.resolve(`${node}/${rest}`)).toThrow('is not a valid CID')
    expect(view.artifacts.resolve(`${alice.peerId}/${rest}`).name).toBe(rest)
  })

  it('is not another key’s under a node name while a publisher that was of use is offline', () => {
    using view = makeView()
    view.hear(alice, 'tool', fileBody('1'))
    view.records.noteUse(alice.peerId)
    expect(() => view.artifacts.resolve('apple/tool')).toThrow('no artifact')
    view.hear(bob, 'tool', fileBody('2'))
    view.call(bob, 'apple')
    expect(() => view.artifacts.resolve('apple/tool')).toThrow('is ambiguous')
    view.call(alice, 'pear')
    expect(view.artifacts.resolve('apple/tool').peerId).toBe(bob.peerId)
  })

  it('is not a new member’s under the name of a publisher that was of use', () => {
    using view = makeView()
    const members = {
      memberCalled: () => bob.peerId,
      nameOf: (peerId: string) => (peerId === bob.peerId ? 'apple' : null),
    }
    using artifacts = new Artifacts({ db: view.db, records: view.records, nodes: view.nodes, members })
    view.hear(alice, 'tool', fileBody('1'))
    view.hear(bob, 'tool', fileBody('2'))
    view.call(alice, 'apple')
    expect(artifacts.resolve('apple/tool').peerId).toBe(bob.peerId)
    view.records.noteUse(alice.peerId)
    view.clock.at += 1_000
    for (let nth = 0; nth < 1_000; nth++) view.hear(ephemeralNodeKey(), 'tool', fileBody(String(nth)))
    expect(() => artifacts.resolve('apple/tool')).toThrow('is ambiguous')
    expect(artifacts.resolve(`${bob.peerId}/tool`).peerId).toBe(bob.peerId)
    view.call(alice, 'pear', 2)
    expect(artifacts.resolve('apple/tool').peerId).toBe(bob.peerId)
  })

  it('has no versions or followers by a name whose record another publisher has copied', () => {
    using view = makeView()
    for (const key of [alice, bob]) view.hear(key, 'tool', fileBody('1'))
    const resolve = (ref: string) => resolveVersion(ref, (named, by) => view.artifacts.resolve(named, by))
    const copied = resolve('tool')
    expect(view.artifacts.isCredited('tool', copied)).toBe(false)
    view.call(alice, 'apple')
    expect(view.artifacts.isCredited('apple/tool', resolve('apple/tool'))).toBe(true)
    view.hear(alice, 'only', fileBody('1'))
    expect(['only', copied.cid].map((ref) => view.artifacts.isCredited(ref, resolve(ref)))).toEqual([true, false])
    expect(() => resolve('tool@1')).toThrow('is ambiguous')
    expect(resolve(`${alice.peerId}/tool@1`).peerId).toBe(alice.peerId)
    view.call(bob, 'apple')
    for (const ref of ['apple/tool', 'apple/only']) expect(() => resolve(ref)).toThrow('2 nodes call themselves apple')
  })

  it('is not hidden by a thousand newer records', () => {
    using view = makeView()
    view.artifacts.announce('mine', fileBody('2'))
    view.hear(alice, 'tool', fileBody('1'))
    view.clock.at += MINUTE_MS
    const issued = view.clock.at
    const hear = (key: NodeKey, name: string, body: ArtifactBody, seq = 1) =>
      view.records.accept(recordBy(key, { kind: ARTIFACT_KIND, name, body, seq, issued }).bytes)
    view.call(bob, 'honest')
    for (let nth = 1; nth <= ROWS_MAX; nth++) {
      hear(bob, `copy-${nth}`, fileBody('1'), nth)
      hear(ephemeralNodeKey(), 'mine', fileBody('2'))
    }
    expect(view.artifacts.holders(fileBody('1').cid.toString())).toEqual([bob.peerId, alice.peerId])
    for (const ref of ['mine', fileBody('2').cid.toString()]) expect(view.artifacts.resolve(ref).isOwn).toBe(true)
    expect(() => view.artifacts.meanings('honest/mine')).toThrow('is ambiguous')
  })

  it('is indexed and searched in linear time, whatever marks and repetitions it has', () => {
    using view = makeView()
    const folder = { type: 'folder', cid: manifestCid(Buffer.from('f')), sizeBytes: 1, description: '' }
    const before = process.threadCpuUsage()
    const fileWords = `hello${'\u0301'.repeat(10_000)}${'\u0323'.repeat(10_000)}`
    for (let nth = 1; nth <= 10; nth++) view.hear(alice, `f${nth}`, { ...folder, fileWords: nth + fileWords }, nth)
    expect(view.names('')).toHaveLength(10)
    view.names('hello')
    expect(process.threadCpuUsage(before).user).toBeLessThan(1_000_000)
    expect(
      withFewRepeats(`${'2\u0483'.repeat(9)} re\u0301sume\u0301 ${'\u00e0b ab '.repeat(9)}`).split(' '),
    ).toHaveLength(9)
  })

  it('of this node keeps all its words, also in a script whose vowel signs FTS5 splits at', () => {
    using view = makeView()
    const words = Array.from({ length: 16 }, (_, nth) => `कि${String.fromCodePoint(0x916 + nth)}`)
    view.artifacts.announce('notes', fileBody('1', words.join(' ')))
    expect(words.flatMap((word) => view.names(word))).toHaveLength(16)
  })

  it('is found first, however many strangers publish under the word', () => {
    using view = makeView()
    view.artifacts.announce('backup-2026.tar', fileBody('1'))
    view.hear(bob, 'backup', fileBody('2'))
    for (let nth = 0; nth < RANKED_MAX + 50; nth++) view.hear(alice, `backup.${nth}`, fileBody('2'), nth + 1)
    expect([view.names('backup', 2), view.names('', 1)]).toEqual([['backup-2026.tar', 'backup'], ['backup-2026.tar']])
  })

  it.each([1, ROWS_MAX + 50])('stays a member’s, although %i strangers copy its record', (count) => {
    using view = makeView()
    vi.spyOn(view.records, 'isMember').mockImplementation((key) => Buffer.compare(key, alice.publicKey) === 0)
    view.hear(alice, 'tool', fileBody('1', 'the real one'))
    const copy = { kind: ARTIFACT_KIND, name: 'tool', body: fileBody('1', 'tool'), issued: START_MS + 1 }
    for (let nth = 0; nth < count; nth++) view.records.accept(recordBy(ephemeralNodeKey(), copy).bytes)
    expect(view.artifacts.resolve('tool').peerId).toBe(alice.peerId)
    expect(view.artifacts.search('tool', 5).artifacts.map(({ publisher }) => peerIdOf(publisher))).toEqual([
      alice.peerId,
    ])
  })

  it('of a member is listed before a stranger’s newer one of the same name', () => {
    using view = makeView()
    vi.spyOn(view.records, 'isMember').mockImplementation((key) => Buffer.compare(key, alice.publicKey) === 0)
    view.hear(alice, 'tool', fileBody('1'))
    view.hear(bob, 'tool', fileBody('2', 'tool'), 1)
    for (const words of ['tool', 'too', ''])
      expect(view.artifacts.search(words, 5).artifacts.map(({ publisher }) => peerIdOf(publisher))).toEqual([
        alice.peerId,
        bob.peerId,
      ])
  })

  it('is found quickly among repetitions and spellings that only FTS5 takes for one word', () => {
    using view = makeView()
    const folder = { type: 'folder', cid: manifestCid(Buffer.from('f')), sizeBytes: 1, description: '' }
    for (let nth = 0; nth < 100; nth++)
      view.hear(alice, `f${nth}`, { ...folder, fileWords: 'anix\u0483'.repeat(6_500) }, nth + 1)
    view.hear(bob, 'z', fileBody('1', 'àáâãäåāăąǎǟǻȁȃȧḁạảấầẩẫậắ'.replace(/./g, '$&nix ')))
    const before = process.threadCpuUsage()
    expect(view.names('nix', 200)).toContain('z')
    expect(process.threadCpuUsage(before).user).toBeLessThan(500_000)
  })

  it('cannot be described at too great length', () => {
    using view = makeView()
    expect(() => view.artifacts.announce('a', fileBody('1', 'x'.repeat(1_001)))).toThrow(
      expect.objectContaining({ code: 'usage' }),
    )
  })
})

describe('searching', () => {
  it('finds by name, description, type, peer id and node name, all words, the last one by its beginning', () => {
    using view = makeView()
    view.call(alice, 'attic')
    view.hear(alice, 'hello-2.12.1', nixBody([hashParts[0]], 'A greeting for the world'))
    view.hear(bob, 'readme', fileBody('1', 'What to read first'))
    expect(view.names('hello')).toEqual(['hello-2.12.1'])
    expect(view.names('hel')).toEqual(['hello-2.12.1'])
    expect(view.names('hello-2.12')).toEqual(['hello-2.12.1'])
    expect(view.names('world GREETING')).toEqual(['hello-2.12.1'])
    expect(view.names('nix')).toEqual(['hello-2.12.1'])
    expect(view.names('attic hel')).toEqual(['hello-2.12.1'])
    expect(view.names(bob.peerId)).toEqual(['readme'])
    expect(view.names('hello readme')).toEqual([])
    expect(view.names('')).toHaveLength(2)
  })

  it('puts the exact name first, then names, then descriptions', () => {
    using view = makeView()
    view.hear(alice, 'web', fileBody('1', 'nginx in front of things, and nginx behind them: nginx nginx nginx'), 1)
    view.hear(alice, 'nginx-module', fileBody('2', 'something else'), 2)
    view.hear(alice, 'nginx', fileBody('3', 'a long description of a server that does many things'), 3)
    expect(view.names('nginx')).toEqual(['nginx', 'nginx-module', 'web'])
  })

  it('finds parts of words, and forgives one typo in a word that matches nothing', () => {
    using view = makeView()
    expect(view.names('days')).toEqual([])
    view.hear(alice, 'holidays-2024', fileBody('1', 'Photographs from Zürich'), 1)
    view.hear(alice, 'notes.pdf', fileBody('2'), 2)
    view.hear(alice, 'nodes', fileBody('3'), 3)
    const typos = ['holidsys', 'holdays', 'hollidays', 'holdiays', 'oholidays', 'zürihc']
    for (const typed of ['days', 'LIDA', 'holi graph', 'days-20', ...typos])
      expect(view.names(typed), typed).toEqual(['holidays-2024'])
    for (const typed of ['notes', 'ntoes.pdf']) expect(view.names(typed), typed).toEqual(['notes.pdf'])
    for (const typed of ['halidsys', 'holidays-2025', 'pdg', 'koow']) expect(view.names(typed), typed).toEqual([])
  })

  it.each(['twin', 'a;reboot'])('identifies a publisher called %s by its peer id', (name) => {
    using view = makeView()
    view.call(alice, name)
    view.call(bob, 'twin')
    view.hear(alice, 'a', fileBody('1'))
    view.hear(bob, 'a', fileBody('2'))
    expect(() => view.artifacts.resolve('a')).toThrow(`${alice.peerId}/a (`)
  })

  it('finds a stranger’s artifact by its first name, until the artifact is renewed', () => {
    using view = makeView()
    view.hear(alice, 'a', fileBody('1'))
    expect(view.names('attic')).toEqual([])
    view.call(alice, 'attic', 1)
    expect(view.names('attic')).toEqual(['a'])
    view.call(alice, 'cellar', 2)
    expect(view.names('attic')).toEqual(['a'])
    expect(view.artifacts.search('', 5).artifacts[0]?.nodeName).toBe('cellar')
    view.hear(alice, 'a', fileBody('1'), 2)
    expect([view.names('attic'), view.names('cellar')]).toEqual([[], ['a']])
  })

  it('follows every rename of this node', () => {
    using view = makeView()
    const call = (name: string) =>
      view.records.put({ kind: 'presence', name: 'node', body: { name, version: '1' }, leaseMs: 60_000 })
    call('attic')
    view.artifacts.announce('a', fileBody('1'))
    call('cellar')
    expect([view.names('attic'), view.names('cellar')]).toEqual([[], ['a']])
  })

  it('shows the same content under the same name once, and says when there is more', () => {
    using view = makeView()
    for (const key of [alice, bob, ephemeralNodeKey()]) view.hear(key, 'same', fileBody('1'))
    view.hear(alice, 'other', fileBody('1'), 2)
    view.hear(bob, 'same', fileBody('2'), 2)
    expect(view.names('').sort()).toEqual(['other', 'same', 'same'])
    const { artifacts, truncated } = view.artifacts.search('', 2)
    expect([artifacts.length, truncated]).toEqual([2, true])
    expect(view.artifacts.search('', 3).truncated).toBe(false)
  })

  it('takes anything that is typed as words', async () => {
    using view = makeView()
    view.hear(alice, 'hello', fileBody('1', 'say "hi" AND (bye) -x col:y *'))
    for (const typed of [
      '"',
      '"hi"',
      'AND',
      'OR NOT',
      'NEAR(a b)',
      'name:hello',
      '*',
      '(',
      '-hello',
      '\0',
      '^',
      "'; DROP TABLE artifacts",
    ])
      expect(() => view.artifacts.search(typed, 5)).not.toThrow()
    expect(view.names('"hi" (bye)')).toEqual(['hello'])
    expect(view.names('***')).toEqual([])
    await fc.assert(
      fc.property(fc.string({ unit: 'grapheme' }), (typed) => void view.artifacts.search(typed, 5)),
      { numRuns: 40 },
    )
    await fc.assert(
      fc.property(fc.string({ unit: 'binary' }), (typed) => void view.artifacts.search(typed, 5)),
      { numRuns: 40 },
    )
    expect(queryOf('x'.repeat(100_000)).length).toBeLessThan(1_000)
    expect(view.names('hello')).toEqual(['hello'])
  })

  it('searches for only some completions of a prefix that has very many', () => {
    using view = makeView()
    view.hear(alice, 'my-linux', fileBody('1'))
    const words = Array.from({ length: 60_000 }, (_, nth) => `linux${nth}`).join(' ')
    view.db.prepare('INSERT INTO artifact_words (rowid, description) VALUES (1000, ?)').run(words)
    const vocabulary = new Vocabulary(view.db, 'artifact_words', 'SELECT name AS text FROM artifacts')
    for (const typed of ['linux', 'LÍNU', 'l', 'my-linu']) {
      expect(vocabulary.query(typed)).not.toContain('*')
      expect(view.names(typed)).toEqual(['my-linux'])
    }
    expect(vocabulary.query('linux59')).toContain('*')
  })

  it('keeps a connected publisher among the holders of a CID that a thousand newer ones list', () => {
    const store = makeStore({ groupOf: (key) => (Buffer.compare(key, alice.publicKey) === 0 ? 'lan' : undefined) })
    using artifacts = new Artifacts({ ...store, nodes: new Nodes(store.records) })
    const body = fileBody('1')
    store.records.accept(recordBy(alice, { kind: ARTIFACT_KIND, name: 'real', body }).bytes)
    store.db.exec(`WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
      INSERT INTO artifacts (publisher, name, cid, type, issued, expires)
        SELECT randomblob(32), 'decoy', cid, type, issued + i, expires FROM n, artifacts WHERE name = 'real'`)
    expect(artifacts.holders(String(body.cid))[0]).toBe(alice.peerId)
    expect(artifacts.meanings(String(body.cid)).map(({ name }) => name)).toContain('real')
  })

  it('reads a crowd for one CID once, and still follows what a connected publisher does', () => {
    const groupOf = vi.fn((key: Uint8Array) => (Buffer.compare(key, alice.publicKey) === 0 ? 'lan' : undefined))
    const store = makeStore({ groupOf })
    using artifacts = new Artifacts({ ...store, nodes: new Nodes(store.records) })
    const body = fileBody('1')
    const names = () => artifacts.meanings(String(body.cid)).map(({ name }) => name)
    store.records.accept(recordBy(bob, { kind: ARTIFACT_KIND, name: 'first', body }).bytes)
    store.db.exec(`WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000)
      INSERT INTO artifacts (publisher, name, cid, type, issued, expires)
        SELECT randomblob(32), 'decoy', cid, type, issued + i, expires FROM n, artifacts WHERE name = 'first'`)
    names()
    groupOf.mockClear()
    expect(artifacts.holders(String(body.cid))).toHaveLength(ROWS_MAX)
    expect(groupOf).not.toHaveBeenCalled()
    store.records.accept(recordBy(alice, { kind: ARTIFACT_KIND, name: 'real', body }).bytes)
    expect(artifacts.holders(String(body.cid))[0]).toBe(alice.peerId)
    expect(names()).toContain('real')
    store.records.accept(
      recordBy(alice, { kind: ARTIFACT_KIND, name: 'real', body: fileBody('2'), seq: START_MS + 1 }).bytes,
    )
    expect(names()).not.toContain('real')
  })

  it('counts a large index only now and then, but its own artifacts at once', () => {
    using view = makeView()
    view.hear(alice, 'first', fileBody('1'))
    view.db.exec(`WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2999)
      INSERT INTO artifacts (publisher, name, cid, type, issued, expires)
        SELECT randomblob(32), 'decoy', cid, type, issued, expires FROM n, artifacts WHERE name = 'first'`)
    expect(view.artifacts.count()).toEqual({ own: 0, known: 3_000 })
    view.hear(bob, 'second', fileBody('2'))
    view.artifacts.announce('mine', fileBody('3'))
    expect(view.artifacts.count()).toEqual({ own: 1, known: 3_001 })
    view.clock.at += MINUTE_MS
    expect(view.artifacts.count().known).toBe(3_002)
  })

  it('reads a limited number of the records of a store path, the newest', () => {
    using view = makeView(() => true)
    for (const nth of [1, 2, 3]) view.hear(bob, `build${nth}`, nixBody([hashParts[0]]))
    expect(
      view.artifacts
        .candidates(hashParts[0], undefined, 2)
        .map(({ name }) => name)
        .sort(),
    ).toEqual(['build2', 'build3'])
  })

  it('limits a stranger’s words that consist of marks', () => {
    const marks = Array.from({ length: 5_000 }, () => '\u1ab0').join(' ')
    expect(withFewRepeats(`a ${'b'.repeat(32_000)} c`)).toBe('a c')
    for (const costly of ['a '.repeat(4_000), `${'\ufdfa'.repeat(100)} `.repeat(30)])
      expect(withFewRepeats(`${costly}unread`)).not.toContain('unread')
    expect(withFewRepeats(marks).split(' ').length).toBeLessThanOrEqual(1_000)
    expect(withFewRepeats(`a${marks.replaceAll(' ', '\u0903')}`)).toBe('')
  })

  it('forgets what expired, was taken back, or was crowded out', () => {
    using view = makeView()
    view.hear(alice, 'a', fileBody('1'), 1)
    view.hear(alice, 'b', fileBody('2'), 2)
    view.records.accept(recordBy(alice, { kind: ARTIFACT_KIND, name: 'a', seq: 3, deleted: true }).bytes)
    expect(view.names('')).toEqual(['b'])
    view.clock.at += DAY_MS
    expect(view.names('')).toEqual([])
    view.records.sweep()
    expect(view.db.prepare('SELECT count(*) AS n FROM artifacts').get()).toEqual({ n: 0 })
    expect(view.db.prepare('SELECT count(*) AS n FROM artifact_words').get()).toEqual({ n: 0 })
  })

  it('keeps records of artifacts that it does not understand, and does not show them', () => {
    using view = makeView()
    for (const [nth, body] of [null, { type: 'hologram' }, { ...fileBody('1'), sizeBytes: -1 }].entries())
      expect(view.hear(alice, `a${nth}`, body, nth)).toBe('new')
    expect(view.hear(alice, '~!', fileBody('1'), 9)).toBe('new')
    expect(view.records.counts().records).toBe(4)
    expect(view.names('')).toEqual([])
    view.hear(alice, 'b', fileBody('1'), 10)
    view.hear(alice, 'b', { type: 'hologram' }, 11)
    expect(view.names('')).toEqual([])
  })
})

describe('naming an artifact', () => {
  it('goes by the member that a name means, never by the name that a record shows', () => {
    const network = new Uint8Array(32).fill(1)
    const { db, records } = makeStore({ network })
    const members = { memberCalled: (name: string) => (name === 'del' ? alice.peerId : undefined), nameOf: () => 'nas' }
    const artifacts = new Artifacts({ db, records, members, nodes: { ...members, onRename: () => () => undefined } })
    records.accept(recordBy(alice, { kind: ARTIFACT_KIND, name: 'tool', body: fileBody('a'), network }).bytes)
    expect(['del/tool', 'nas/tool'].map((ref) => artifacts.meanings(ref).length)).toEqual([1, 0])
  })

  it('works by CID, by name, and by publisher and name', () => {
    using view = makeView()
    view.call(alice, 'attic')
    view.hear(alice, 'hello', fileBody('1'))
    const { cid } = fileBody('1')
    for (const ref of [cid.toString(), 'hello', `${alice.peerId}/hello`, 'attic/hello'])
      expect(view.artifacts.resolve(ref)).toMatchObject({ name: 'hello', peerId: alice.peerId })
    for (const ref of ['hell', 'cellar/hello', fileBody('2').cid.toString(), '', '/', '../hello'])
      expect(() => view.artifacts.resolve(ref)).toThrow(expect.objectContaining({ code: 'not-found' }))
  })

  it('asks back when a name means several contents, and not when they are the same', () => {
    using view = makeView()
    view.hear(alice, 'hello', fileBody('1'))
    view.hear(bob, 'hello', fileBody('1'))
    expect(view.artifacts.resolve('hello').name).toBe('hello')
    expect(view.artifacts.holders(fileBody('1').cid.toString()).sort()).toEqual([alice.peerId, bob.peerId].sort())
    view.hear(bob, 'hello', fileBody('2'), 2)
    expect(() => view.artifacts.resolve('hello')).toThrow(expect.objectContaining({ code: 'usage' }))
    expect(() => view.artifacts.resolve('hello')).toThrow(bob.peerId)
    expect(view.artifacts.resolve(`${bob.peerId}/hello`).cid).toBe(fileBody('2').cid.toString())
  })

  it('prefers this node’s own among equals', () => {
    using view = makeView()
    view.artifacts.announce('hello', fileBody('1'))
    view.clock.at += MINUTE_MS
    view.hear(alice, 'hello', fileBody('1'))
    expect(view.artifacts.resolve('hello').isOwn).toBe(true)
  })
})

describe('artifacts of somebody who may not publish', () => {
  const cid = fileBody('1').cid.toString()

  it('are found in no way, and all the rest as if they were not there', () => {
    const out = new Set<string>()
    using view = makeView((publisher) => !out.has(Buffer.from(publisher).toString('hex')))
    view.hear(alice, 'same', fileBody('1'))
    view.hear(bob, 'same', fileBody('1'), 2)
    view.hear(bob, 'other', fileBody('2'), 3)
    view.hear(bob, 'closure', nixBody(hashParts), 4)
    const seen = () => [
      view.artifacts.search('', 2).truncated,
      view.names('same').length,
      view.artifacts.holders(cid).length,
      view.artifacts.candidates(hashParts[0]).length,
      view.artifacts.count().known,
    ]
    expect(seen()).toEqual([true, 1, 2, 1, 4])
    out.add(Buffer.from(bob.publicKey).toString('hex'))
    expect(seen()).toEqual([false, 1, 1, 0, 1])
    expect(view.artifacts.resolve('same').peerId).toBe(alice.peerId)
    expect(() => view.artifacts.resolve('other')).toThrow(expect.objectContaining({ code: 'not-found' }))
    out.clear()
    expect(seen()).toEqual([true, 1, 2, 1, 4])
  })

  it('are found when it is this node', () => {
    using view = makeView(() => false)
    view.artifacts.announce('mine', fileBody('1'))
    expect(view.names('')).toEqual(['mine'])
    expect(view.artifacts.count()).toEqual({ own: 1, known: 1 })
  })

  it('cost one question a publisher and query', () => {
    let asked = 0
    using view = makeView(() => ++asked > 0)
    for (let nth = 0; nth < 50; nth++) view.hear(alice, `n${nth}`, fileBody('1'), nth)
    view.names('')
    expect(asked).toBe(1)
  })
})

describe('candidates for a store path', () => {
  it('are the Nix artifacts that list it, as long as they are there', () => {
    using view = makeView()
    expect(view.artifacts.candidates(hashParts[0])).toEqual([])
    view.hear(alice, 'both', nixBody(hashParts), 1)
    view.hear(bob, 'one', nixBody([hashParts[1]]), 1)
    const who = (hashPart: string) => view.artifacts.candidates(hashPart).map(({ name }) => name)
    expect(who(hashParts[0])).toEqual(['both'])
    expect(who(hashParts[1]).sort()).toEqual(['both', 'one'])
    expect(who('z'.repeat(32))).toEqual([])
    view.hear(alice, 'both', nixBody([hashParts[0]]), 2)
    expect(who(hashParts[1])).toEqual(['one'])
    const again = new Artifacts({ db: view.db, records: view.records, nodes: view.nodes })
    expect(again.candidates(hashParts[1])).toMatchObject([{ peerId: bob.peerId, name: 'one' }])
    view.clock.at += DAY_MS
    expect(who(hashParts[0])).toEqual([])
    expect(again.candidates(hashParts[0])).toEqual([])
  })

  it('name a few signers of each publisher', () => {
    using view = makeView()
    for (let nth = 0; nth < 20; nth++) view.hear(alice, `a${nth}`, { ...nixBody(hashParts), signer: `k-${nth}:AAAA` })
    for (const name of ['one', 'two']) view.hear(bob, name, nixBody(hashParts))
    const counts = view.artifacts.signers().map(({ signers }) => signers.length)
    expect(counts.sort((a, b) => a - b)).toEqual([1, 8])
  })

  it('include those stored before paths were indexed', () => {
    using view = makeView()
    view.hear(alice, 'old', nixBody(hashParts))
    view.db.exec('DELETE FROM artifact_paths; UPDATE artifacts SET signer = NULL')
    using upgraded = new Artifacts({ db: view.db, records: view.records, nodes: view.nodes })
    expect(upgraded.candidates(hashParts[1])).toMatchObject([{ name: 'old' }])
    expect(upgraded.signers()).toMatchObject([{ signers: ['k-1:AAAA'] }])
  })

  it('follow an artifact that is replaced', () => {
    using view = makeView()
    for (const [seq, paths] of [hashParts, [hashParts[0]], hashParts].entries()) {
      view.hear(alice, 'app', nixBody(paths), seq)
      expect(view.artifacts.candidates(hashParts[0]).map(({ body }) => String(body.cid))).toEqual([
        String(nixBody(paths).cid),
      ])
      expect(view.artifacts.candidates(hashParts[1])).toHaveLength(paths.length - 1)
    }
  })
})

it('a large catalog finds old names among many newer matches, and follows a rename', async () => {
  using view = makeView()
  view.hear(alice, 'web', fileBody('1'), 1)
  view.hear(alice, 'web-server', fileBody('1'), 2)
  for (let nth = 0; nth < RANKED_MAX + 10; nth++)
    view.hear(nth % 2 ? alice : bob, `n${nth}`, fileBody('2', 'for the web'), nth + 3)
  expect(view.names('web', 2)).toEqual(['web', 'web-server'])
  view.call(alice, 'attic')
  await until(() => view.names('attic server').length === 1)
})

it('finds a publisher’s artifact behind a thousand namesakes', () => {
  using view = makeView()
  const body = fileBody('a')
  view.records.accept(recordBy(alice, { kind: ARTIFACT_KIND, name: 'tool', body, issued: START_MS - 1 }).bytes)
  for (let nth = 0; nth < 1_000; nth++) view.hear(ephemeralNodeKey(), 'tool', fileBody('b'))
  for (const ref of ['tool', `${peerIdOf(alice.publicKey)}/tool`])
    expect(view.artifacts.meanings(ref).map(({ cid }) => cid)).toContain(body.cid.toString())
})

it('never widens a word to a phrase that a publisher chose', () => {
  const { db } = makeStore()
  db.exec('CREATE VIRTUAL TABLE words USING fts5 (name)')
  for (const separator of ['÷', '\u19b0', '\u093e'])
    db.prepare('INSERT INTO words VALUES (?)').run(`myholidays ${`a${separator}`.repeat(1_000)}holidays0`)
  const vocabulary = new Vocabulary(db, 'words', 'SELECT name AS text FROM words')
  expect(vocabulary.query('holidays')).toBe('("holidays"* OR "myholidays")')
})

describe('a flood of strangers', () => {
  it('costs a path lookup only a few records, of every publisher in turn, and none that it would not use', () => {
    using view = makeView()
    for (let nth = 0; nth < 50; nth++) view.hear(alice, `decoy-${nth}`, nixBody(hashParts), nth)
    view.hear(bob, 'real', nixBody(hashParts))
    const read = vi.spyOn(view.records, 'get')
    expect(view.artifacts.candidates(hashParts[0], () => false)).toEqual([])
    expect(read).not.toHaveBeenCalled()
    expect(view.artifacts.candidates(hashParts[0])[1]?.name).toBe('real')
    expect(read).toHaveBeenCalledTimes(32)
  })

  it('does not hide the path of a publisher that was of use', () => {
    using view = makeView()
    view.hear(bob, 'real', nixBody(hashParts))
    view.records.noteUse(bob.peerId)
    for (let nth = 0; nth < 50; nth++) view.hear(ephemeralNodeKey(), 'decoy', nixBody(hashParts))
    expect(view.artifacts.candidates(hashParts[0], undefined, 40)[0]?.name).toBe('real')
  })

  it('leaves no pending renames behind for publishers without artifacts', () => {
    using view = makeView()
    view.call(alice, 'never-published')
    view.hear(bob, 'gone', fileBody('1'))
    view.call(bob, 'withdrew')
    view.hear(bob, 'gone', 'unreadable', 2)
    using rename = vi.spyOn(ArtifactIndex.prototype, 'rename')
    view.names('')
    expect(rename).not.toHaveBeenCalled()
  })
})
