/** What a tag means when several speak of it: who may, who was last, what is gone; in the open network whose it is. */
import { createHash } from 'node:crypto'
import { describe, expect, it, vi } from 'vitest'
import { Nodes } from '../../../../../agent/engine/catalog/nodes.ts'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../../agent/engine/credentials/keys/peer-id.ts'
import { transaction } from '../../../../../agent/engine/state/database.ts'
import { Images, type ImagesDeps } from '../../../../../agent/features/oci/images.ts'
import { ImageIndex } from '../../../../../agent/features/oci/tags/image-index.ts'
import {
  type AnnouncedManifest,
  ImageTags,
  OCI_TAG_LEASE_MS,
  ownerName,
} from '../../../../../agent/features/oci/tags/image-tags.ts'
import { ISSUED_AHEAD_MS_MAX } from '../../../../../protocols/records/record.ts'
import { soon } from '../../../../support/waiting.ts'
import { clockAt, DAY_MS, makeStore, START_MS, type Store } from '../../../engine/catalog/catalog.ts'

const network = new Uint8Array(32).fill(1)

function manifest(text: string, more: Partial<AnnouncedManifest> = {}): AnnouncedManifest {
  const blob = createHash('sha256').update(text).digest()
  return {
    digest: `sha256:${blob.toString('hex')}`,
    blob: Uint8Array.from(blob),
    sizeBytes: 100,
    mediaType: 'application/vnd.oci.image.manifest.v1+json',
    imageBytes: 1_000,
    platforms: ['linux/amd64'],
    labels: {},
    ...more,
  }
}

const OWN = Buffer.alloc(32, 0xff)

/** Nodes of one network, whose records reach each other when `meet` is called. */
class Party implements Disposable {
  readonly clock = clockAt()
  readonly stores: (Store & Disposable)[] = []
  readonly tags: ImageTags[] = []
  /** Who may push, by the first component of a repository; everybody where it is not there. */
  readonly only = new Map<string, Uint8Array>()

  constructor(count: number, { isOpen = false } = {}) {
    for (let nth = 0; nth < count; nth++) {
      const store = makeStore({ clock: this.clock, key: ephemeralNodeKey(), ...(isOpen ? {} : { network }) })
      const mayPush = (publisher: Uint8Array, repository: string) => {
        const only = this.only.get(repository.split('/')[0] ?? '')
        return only === undefined || Buffer.compare(only, publisher) === 0
      }
      this.stores.push(store)
      const { db, records } = store
      this.tags.push(new ImageTags({ db, records, nodes: new Nodes(records), ...(isOpen ? {} : { mayPush }) }))
    }
  }

  meet(): void {
    for (const from of this.stores)
      for (const to of this.stores)
        if (from !== to)
          for (const { id } of from.records.positions(from.records.publisher)) {
            const bytes = from.records.fetch(id)
            if (bytes) to.records.accept(bytes)
          }
  }

  at(nth: number): ImageTags {
    return this.tags[nth] as ImageTags
  }

  key(nth: number): Uint8Array {
    return (this.stores[nth] as Store).key.publicKey
  }

  /** What each says a tag means. */
  means(repository: string, tag: string): (string | undefined)[] {
    return this.tags.map((one) => one.get(repository, tag)?.body.digest)
  }

  [Symbol.dispose](): void {
    for (const store of this.stores) store[Symbol.dispose]()
  }
}

describe('in a closed network', () => {
  it('tags are listed in pages, without those that somebody deleted', () => {
    using party = new Party(2)
    for (const tag of ['a', 'b', 'c', 'd']) for (const node of party.tags) node.move('app', tag, manifest(tag))
    party.meet()
    party.at(1).remove('app', 'b')
    party.meet()
    expect(party.at(0).tags('app', '', 2)).toEqual(['a', 'c'])
    expect(party.at(0).tags('app', 'c', 2)).toEqual(['d'])
  })

  it('a deletion that an earlier version stored without indexing it counts after the upgrade', () => {
    using party = new Party(2)
    const { digest } = manifest('one')
    party.at(0).removeManifest('app', digest)
    party.meet()
    const { db, records } = party.stores[1] as Store
    db.exec('DELETE FROM image_tags')
    using upgraded = new ImageTags({ db, records, nodes: new Nodes(records), mayPush: () => true })
    expect(upgraded.manifestDeletions()).toEqual([{ repository: 'app', digest }])
  })

  it('a name is remembered if its publisher gets the right to push later', () => {
    using party = new Party(2)
    const repositories = ['app', 'db', 'web']
    for (const repository of repositories) {
      party.only.set(repository, party.key(1))
      for (const tag of ['1', '2']) party.at(0).move(repository, tag, manifest('one'))
    }
    party.meet()
    for (const repository of ['app', 'web']) party.only.delete(repository)
    party.at(1).noteGrants()
    for (const repository of repositories) party.only.set(repository, party.key(1))
    expect(repositories.map((one) => party.at(1).standingOf(one))).toEqual(['gone', 'unknown', 'gone'])
  })

  it('a name is remembered after its deletion until it is forgotten, unless its publisher could not push', () => {
    using party = new Party(2)
    party.only.set('postgres', party.key(1))
    for (const repository of ['app', 'postgres']) party.at(0).move(repository, '1', manifest('one'))
    party.meet()
    expect(['app', 'postgres'].map((one) => party.at(1).standingOf(one))).toEqual(['tagged', 'unknown'])
    party.at(0).removeManifest('app', manifest('one').digest)
    party.meet()
    expect(party.at(1).standingOf('app')).toBe('gone')
    party.at(1).forget('app')
    party.at(1).noteGrants()
    expect(party.tags.map((one) => one.standingOf('app'))).toEqual(['gone', 'unknown'])
  })

  it('the names of a member that was revoked before the upgrade are remembered', () => {
    using party = new Party(2)
    party.at(0).move('app', '1', manifest('one'))
    party.meet()
    const { db, records } = party.stores[1] as Store
    records.expel(() => true)
    db.exec("DROP TABLE image_names; DELETE FROM schema_versions WHERE part = 'image-names'")
    using upgraded = new ImageTags({ db, records, nodes: new Nodes(records), mayPush: () => false })
    expect(upgraded.standingOf('app')).toBe('gone')
  })

  it('a flood of names is bounded, and displaces neither earlier names nor those of others', () => {
    using party = new Party(1)
    const { db } = party.stores[0] as Store
    db.exec(`WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20500)
      INSERT INTO image_names SELECT 'flood' || i, x'01' FROM n`)
    party.at(0).move('app', '1', manifest('one'))
    party.at(0).remove('app', '1')
    const standings = ['app', 'flood1', 'flood20000'].map((one) => party.at(0).standingOf(one))
    expect(standings).toEqual(['gone', 'gone', 'unknown'])
  })

  it('mirrored tags are announced, but not renewed', () => {
    using party = new Party(1)
    party.at(0).move('docker.io/app', '1', manifest('one', { upstream: true }))
    expect(party.means('docker.io/app', '1')).toEqual([manifest('one').digest])
    expect(party.stores[0]?.records.own('oci-tag')).toEqual([])
  })

  it('a tag means what was pushed last, whoever pushed it, and whatever order it is heard in', () => {
    using party = new Party(3)
    const [one, two] = [manifest('one'), manifest('two')]
    party.at(0).move('team/app', '1', one)
    party.meet()
    expect(party.means('team/app', '1')).toEqual([one.digest, one.digest, one.digest])
    // In the same millisecond, and by a clock that is late.
    party.clock.at -= 60_000
    party.at(1).move('team/app', '1', two)
    party.clock.at += 60_000
    party.meet()
    expect(party.means('team/app', '1')).toEqual([two.digest, two.digest, two.digest])
    expect(
      party
        .at(2)
        .history('team/app', '1', 10)
        .map(({ digest }) => digest),
    ).toEqual([two.digest, one.digest])
    expect(party.at(2).holders('team/app', one.digest)).toEqual([peerIdOf(party.key(0))])
  })

  it('a renewed record of who was overtaken does not bring an old image back', () => {
    using party = new Party(2)
    const [one, two] = [manifest('one'), manifest('two')]
    party.at(0).move('app', '1', one)
    party.meet()
    party.clock.at += 1_000
    party.at(1).move('app', '1', two)
    party.meet()
    party.clock.at += DAY_MS
    const [record] = (party.stores[0] as Store).records.own('oci-tag')
    ;(party.stores[0] as Store).records.put({
      kind: 'oci-tag',
      name: record?.name ?? '',
      body: record?.body,
      leaseMs: OCI_TAG_LEASE_MS,
    })
    party.meet()
    expect(party.means('app', '1')).toEqual([two.digest, two.digest])
  })

  it('a tag that somebody deletes is gone for all, and can be pushed again', () => {
    using party = new Party(2)
    const one = manifest('one')
    party.at(0).move('app', '1', one)
    party.meet()
    expect(party.at(1).remove('app', '1')).toBe(true)
    party.meet()
    expect(party.means('app', '1')).toEqual([undefined, undefined])
    expect(party.at(0).tags('app')).toEqual([])
    expect(party.at(0).remove('app', '1')).toBe(false)
    expect(party.at(0).history('app', '1', 10)[0]).toMatchObject({ digest: undefined, counts: true })
    party.at(0).move('app', '1', one)
    party.meet()
    expect(party.means('app', '1')).toEqual([one.digest, one.digest])
  })

  it('a deletion that nobody contradicts any more is taken back, and so is what it contradicts', () => {
    using party = new Party(2)
    party.at(0).move('app', '1', manifest('one'))
    party.meet()
    party.at(1).remove('app', '1')
    party.meet()
    expect(party.at(1).settle('app', '1')).toBe(false)
    expect(party.at(1).ownDeletions()).toEqual([{ repository: 'app', tag: '1' }])
    expect(party.at(0).settle('app', '1')).toBe(true)
    party.meet()
    expect(party.at(1).settle('app', '1')).toBe(false)
    expect(party.at(1).ownDeletions()).toEqual([])
    party.meet()
    expect(party.means('app', '1')).toEqual([undefined, undefined])
  })

  it('a manifest is deleted only by a member that may push, and only in that repository', () => {
    using party = new Party(2)
    const one = manifest('one')
    party.only.set('team', party.key(0))
    for (const repository of ['team/app', 'other']) party.at(0).move(repository, '1', one)
    party.meet()
    party.at(1).removeManifest('team/app', one.digest)
    party.meet()
    expect(party.at(0).settleManifest('team/app', one.digest)).toBe(false)
    party.only.clear()
    expect(party.at(0).settleManifest('team/app', one.digest)).toBe(true)
    expect(party.at(0).own()).toMatchObject([{ repository: 'other' }])
    expect(party.at(0).isDeleted('other', one.digest)).toBe(false)
  })

  it('who may not push says nothing that counts, from the moment that the policy says so', () => {
    using party = new Party(3)
    const [one, two] = [manifest('one'), manifest('two')]
    party.only.set('team', party.key(0))
    party.at(0).move('team/app', '1', one)
    party.clock.at += 1_000
    party.at(1).move('team/app', '1', two)
    party.meet()
    expect(party.at(2).get('team/app', '1')?.body.digest).toBe(one.digest)
    expect(party.at(2).publishers('team/app')).toEqual([party.at(2).get('team/app', '1')?.peerId])
    expect(
      party
        .at(2)
        .search('team', 10)
        .images.map(({ digest }) => digest),
    ).toEqual([one.digest])
    party.only.clear()
    expect(party.at(2).get('team/app', '1')?.body.digest).toBe(two.digest)
  })

  it('takes only holders from unauthorized records, however many there are', async () => {
    using party = new Party(2)
    const [image, deleted, unknown] = [manifest('image'), manifest('deleted'), manifest('unknown')]
    const signature = manifest('signature', { subject: image.digest })
    const [tags, mallory] = [party.at(0), party.at(1)]
    party.only.set('team', party.key(0))
    tags.move('team/app', '1', image)
    tags.addManifest('team/app', signature)
    tags.removeManifest('team/app', deleted.digest)
    party.clock.at += 1_000
    mallory.move('team/app', 'wrong', { ...image, mediaType: 'text/plain', private: true })
    mallory.move('team/app', 'unknown', unknown)
    party.meet()
    const { db } = party.stores[0] as Store
    const index = new ImageIndex(db, OWN, (publisher) => Buffer.compare(publisher, party.key(0)) === 0)
    transaction(db, () => {
      for (let nth = 0; nth < 11_000; nth++) {
        const body = {
          ...deleted,
          subject: image.digest,
          repository: 'team/app',
          tag: `t${nth}`,
          moved: party.clock.at,
        }
        index.set({ ...body, publisher: party.key(1), name: body.tag, expires: START_MS + DAY_MS }, body, '')
      }
    })
    expect(tags.announcement('team/app', image.digest)?.body).toMatchObject(image)
    expect(tags.announcement('team/app', unknown.digest)).toBeUndefined()
    expect(tags.isPrivate('team/app')).toBe(false)
    expect(tags.wasTagged('team/app', unknown.digest)).toBe(false)
    expect(tags.isElsewhere('team/other', unknown.digest)).toBe(false)
    expect(tags.isDeleted('team/app', deleted.digest)).toBe(true)
    expect(await tags.referrers('team/app', image.digest, soon())).toMatchObject([{ body: signature }])
    for (const words of ['', 'team']) expect(tags.search(words, 10).images).toMatchObject([{ tag: '1' }])
    expect(tags.holders('team/app', image.digest)).toEqual([party.key(0), party.key(1)].map(peerIdOf))
  })

  it('a deletion is judged by a few records, however many tags its manifest has', () => {
    using party = new Party(2)
    const { db } = party.stores[0] as Store
    const image = manifest('tagged often')
    const index = new ImageIndex(db, OWN, () => true)
    const moved = party.clock.at
    transaction(db, () => {
      for (let nth = 0; nth < 2_000; nth++) {
        const body = {
          ...image,
          repository: 'scratch',
          tag: `t${nth}`,
          moved: moved - nth,
          ...(nth < 1_000 && { upstream: true as const }),
        }
        index.set({ ...body, publisher: party.key(1), name: body.tag, expires: START_MS + DAY_MS }, body, '')
      }
    })
    expect(index.about('scratch', image.digest, moved).map(({ tag }) => tag)).toEqual(['t0', 't1000'])
  })

  it('a repository is private if any valid record says so, also after an upgrade', () => {
    using party = new Party(2)
    party.at(0).move('hub/app', '1', manifest('one', { upstream: true, private: true }))
    party.clock.at += 1_000
    for (const repository of ['hub/app', 'copy']) party.at(1).move(repository, '1', manifest('one'))
    party.meet()
    expect(['hub/app', 'copy'].map((name) => party.at(1).isPrivate(name))).toEqual([true, false])
    const { db, records } = party.stores[1] as Store
    db.exec('UPDATE image_tags SET private = NULL')
    using upgraded = new ImageTags({ db, records, nodes: new Nodes(records), mayPush: () => true })
    expect(['hub/app', 'copy'].map((name) => upgraded.isPrivate(name))).toEqual([true, false])
  })

  it('whoever moves tags without end takes no place of others in their history', () => {
    using party = new Party(2)
    const { db } = party.stores[0] as Store
    const [one, two, floods] = [manifest('one'), manifest('two'), 21_000]
    party.at(0).move('team/app', '1', one)
    party.clock.at += 1
    party.at(0).move('team/app', '1', two)
    party.only.set('team', party.key(0))
    const index = new ImageIndex(db, OWN, () => true)
    transaction(db, () => {
      for (let nth = 0; nth < floods; nth++) {
        const said = { repository: 'team/app', tag: '1', moved: party.clock.at + 1 + nth, gone: true as const }
        index.set({ ...said, publisher: party.key(1), name: 'team/app:1', expires: START_MS + DAY_MS }, said, '')
      }
    })
    const moves = party.at(0).history('team/app', '1', 3)
    expect(moves.map(({ digest, counts }) => [digest, counts])).toEqual([
      [undefined, false],
      [two.digest, true],
      [one.digest, true],
    ])
    expect(party.at(0).history('team/app', '1', floods).length).toBeLessThan(floods)
  })

  it('who says a time from the future has the tag neither for now nor for good', () => {
    using party = new Party(2)
    const [one, two] = [manifest('one'), manifest('two')]
    party.at(0).move('app', '1', one, START_MS + ISSUED_AHEAD_MS_MAX + 1)
    party.at(1).move('app', '1', two)
    party.meet()
    expect(party.means('app', '1')).toEqual([two.digest, two.digest])
    party.clock.at += 2
    expect(party.means('app', '1')).toEqual([one.digest, one.digest])
    party.at(1).move('app', '1', two)
    party.meet()
    expect(party.means('app', '1')).toEqual([two.digest, two.digest])
  })

  it('does not index a platform with more words than real ones have', () => {
    using party = new Party(1)
    party.at(0).move('app', '1', manifest('image', { platforms: ['linux/arm64/v8.2', 'zebra/a-a-a-a-a'] }))
    expect(['arm64', 'zebra'].map((words) => party.at(0).search(words, 10).images.length)).toEqual([1, 0])
  })

  it('lists tags in order, finds images by words, and referrers by what they belong to', async () => {
    using party = new Party(2)
    const image = manifest('image', { labels: { title: 'Zebra' }, platforms: ['linux/arm64/v8'] })
    for (const tag of ['b', 'a', 'latest']) party.at(0).move('team/app', tag, image)
    party
      .at(0)
      .addManifest('team/app', manifest('signature', { subject: image.digest, artifactType: 'application/x.sig' }))
    party.meet()
    expect(party.at(1).tags('team/app')).toEqual(['a', 'b', 'latest'])
    expect(party.at(1).has('team/app')).toBe(true)
    expect(party.at(1).has('team')).toBe(false)
    for (const words of ['zebra', 'arm64', 'team', 'latest'])
      expect(party.at(1).search(words, 10).images.length, words).toBeGreaterThan(0)
    expect(party.at(1).search('nothing', 10).images).toEqual([])
    expect(party.at(1).search('', 2)).toMatchObject({ images: { length: 2 }, truncated: true })
    const [newest, ...rest] = party.at(1).search('', 10).images
    expect(party.at(1).search('', 10, newest?.position)).toEqual({ images: rest, truncated: false })
    expect(await party.at(1).referrers('team/app', image.digest, soon())).toMatchObject([
      { body: { artifactType: 'application/x.sig' } },
    ])
    party.at(0).removeManifest('team/app', manifest('signature').digest)
    expect(await party.at(0).referrers('team/app', image.digest, soon())).toEqual([])
  })
})

describe('in the open network', () => {
  it('a repository is its publisher’s, and without one this node’s own', () => {
    using party = new Party(2, { isOpen: true })
    const [one, two] = [manifest('one'), manifest('two')]
    party.at(0).move('app', '1', one)
    party.at(1).move('app', '1', two)
    party.meet()
    const of = (nth: number) => `${ownerName(party.key(nth))}/app`
    expect(ownerName(party.key(0))).toMatch(/^k51[0-9a-z]{59}$/)
    expect(party.means(of(0), '1')).toEqual([one.digest, one.digest])
    expect(party.means(of(1), '1')).toEqual([two.digest, two.digest])
    expect(party.at(0).announcement(of(0), two.digest)).toBeUndefined()
    expect(party.at(0).isElsewhere(of(0), two.digest)).toBe(false)
    expect(party.at(0).isElsewhere(`${of(1)}-prod`, two.digest)).toBe(true)
    expect(party.at(0).callOf('app')).toBe(of(0))
    expect(party.at(0).callOf(of(1))).toBe(of(1))
    expect(party.at(0).placeOfOwn(of(0))).toEqual({ named: of(0), said: 'app' })
  })
})

/** Counts the records that `work` reads: in all, and the most in one turn of the event loop. Each takes a millisecond. */
async function reading<T>({ records }: Store, work: () => Promise<T>) {
  const get = vi.spyOn(records, 'get')
  const clock = vi.spyOn(performance, 'now').mockImplementation(() => get.mock.calls.length)
  let [all, most] = [0, 0]
  const count = () => {
    most = Math.max(most, get.mock.calls.length - all)
    all = get.mock.calls.length
  }
  let next = setImmediate(function turn() {
    count()
    next = setImmediate(turn)
  })
  const result = await work().finally(() => clearImmediate(next))
  count()
  get.mockRestore()
  clock.mockRestore()
  return { result, all, most }
}

it('a stranger’s record makes no repository private', () => {
  using party = new Party(2, { isOpen: true })
  party.at(1).move('app', '1', manifest('one', { private: true }))
  party.meet()
  expect([0, 1].map((nth) => party.at(nth).isPrivate(`${ownerName(party.key(1))}/app`))).toEqual([false, true])
})

it('skips a listed tag that has since been dated far ahead', () => {
  using party = new Party(2, { isOpen: true })
  party.at(1).move('app', '1', manifest('one'))
  party.meet()
  const listed = party.at(0).search('app', 1).images[0] ?? expect.unreachable()
  const body = { ...party.at(0).open(listed)?.body, moved: Number.MAX_SAFE_INTEGER }
  party.stores[1]?.records.put({ kind: 'oci-tag', name: listed.name, body, leaseMs: DAY_MS })
  party.meet()
  expect(party.at(0).open(listed)).toBeUndefined()
})

describe('a flood of records', () => {
  it('whose names are too long to pull takes no place in a search', () => {
    using party = new Party(2, { isOpen: true })
    party.at(1).move('nginx', '1', manifest('one'))
    party.at(1).move(`nginx/${'a'.repeat(200)}`, '1', manifest('two'))
    party.meet()
    expect(party.at(0).search('nginx', 10).images).toHaveLength(1)
  })

  it('by a stranger is read a few at a time, and a listing reads 16 referrers of each image', async () => {
    using party = new Party(2, { isOpen: true })
    const [store, tags] = [party.stores[0] as Store, party.at(0)]
    const artifactType = 'application/vnd.dev.cosign.artifact.sig.v1+json'
    for (let nth = 0; nth < 100; nth++) {
      party.at(1).move('app', `${nth}`, manifest(`${nth}`))
      party.at(1).addManifest('app', manifest(`signature ${nth}`, { subject: manifest('0').digest, artifactType }))
    }
    party.meet()
    const asked: string[] = []
    const images = new Images({
      registry: { network: () => ({ tags }), local: { resolve: () => undefined }, hereOf: () => 'none' },
      networks: { list: () => [{ id: tags.network }], get: () => undefined, localName: () => 'open' },
      holders: {
        of(blobs: string[]) {
          asked.push(...blobs)
          return new Map()
        },
      },
      nameOf: () => null,
    } as unknown as ImagesDeps)
    const listed = await reading(store, () => images.list('', 1_000, undefined, soon()))
    expect(listed.result.images).toHaveLength(100)
    expect(listed.result.images.flatMap(({ signatures }) => signatures)).toHaveLength(16)
    expect(listed.all).toBe(116)
    expect(asked, 'strangers must not learn what matched').toEqual([])
    const repository = `${ownerName(party.key(1))}/app`
    const referring = await reading(store, () => tags.referrers(repository, manifest('0').digest, soon()))
    expect(referring.result).toHaveLength(100)
    expect(Math.max(listed.most, referring.most)).toBeLessThanOrEqual(32)
  })

  it.each(['dated ahead', 'deleted by another'])('that are %s hides no image from a search', (how) => {
    using party = new Party(1)
    party.at(0).move('prod/web', '1', manifest('one'))
    const { db } = party.stores[0] as Store
    const index = new ImageIndex(db, OWN, () => true)
    const row = (byte: number, tag: string) => ({
      publisher: Buffer.alloc(32, byte),
      name: tag,
      repository: 'web',
      expires: START_MS + DAY_MS,
    })
    for (let nth = 0; nth < 300; nth++) {
      const place = { repository: 'web', tag: `${nth}`, moved: START_MS + (how === 'dated ahead' ? DAY_MS : 1) }
      index.set(row(1, place.tag), { ...manifest('decoy'), ...place }, '')
      if (how !== 'dated ahead') index.set(row(2, place.tag), { ...place, gone: true }, '')
    }
    for (const words of ['', 'web'])
      expect(party.at(0).search(words, 1).images).toMatchObject([{ repository: 'prod/web', position: 1 }])
  })

  it('in the open network is paged newest first, without sorting all matches', () => {
    using party = new Party(1, { isOpen: true })
    const { db } = party.stores[0] as Store
    const index = new ImageIndex(db, OWN, () => true)
    const body = { ...manifest('one'), repository: 'app', moved: START_MS }
    const key = { publisher: ephemeralNodeKey().publicKey, repository: 'x/app', expires: START_MS + 1 }
    const tags = Array.from({ length: 1_500 }, (_, nth) => `t${nth}`)
    transaction(db, () => {
      for (const tag of tags) index.set({ ...key, name: tag }, { ...body, tag }, '')
    })
    using prepare = vi.spyOn(db, 'prepare')
    const pages = [0, 1_000].flatMap((after) => party.at(0).search('app', 1_000, after).images)
    expect(pages.map(({ tag }) => tag)).toEqual(tags.toReversed())
    const sql = prepare.mock.calls.find(([text]) => text.includes('OFFSET'))?.[0]
    expect(JSON.stringify(db.prepare(`EXPLAIN QUERY PLAN ${sql}`).all())).not.toContain('B-TREE')
    expect([START_MS, START_MS + 1].map((now) => index.holders(body.digest, now, 32).length)).toEqual([1, 0])
  })

  it('of one manifest adds few holders to an image', () => {
    using party = new Party(1, { isOpen: true })
    const index = new ImageIndex((party.stores[0] as Store).db, OWN, () => true)
    const body = { ...manifest('one'), repository: 'app', tag: '1', moved: START_MS }
    for (let nth = 0; nth < 50; nth++)
      index.set(
        { publisher: ephemeralNodeKey().publicKey, name: 'app:1', repository: `${nth}/app`, expires: START_MS + 1 },
        body,
        '',
      )
    expect(party.at(0).holders('other/app', body.digest)).toHaveLength(32)
  })

  it('cannot displace this node’s history or a member’s with made-up publishers', () => {
    using store = makeStore()
    const member = Buffer.alloc(32, 99)
    const index = new ImageIndex(
      store.db,
      OWN,
      () => true,
      (publisher) => (member.equals(publisher) ? 2 : 0),
    )
    const move = (publisher: Uint8Array, moved: number) =>
      index.set(
        { publisher, name: 'a:1', repository: 'a', expires: 1 },
        { repository: 'a', tag: '1', gone: true, moved },
        '',
      )
    for (const moved of [1, 2, 3]) for (const publisher of [OWN, member]) move(publisher, moved)
    store.db.exec(`WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 21000)
      INSERT INTO image_history (repository, tag, publisher, moved) SELECT 'b', '1', randomblob(32), i FROM n`)
    move(Buffer.alloc(32), 4)
    expect(index.history('a', '1')).toHaveLength(7)
  })

  it('cannot skip the pruning of the history by repeating a move', () => {
    using store = makeStore()
    const index = new ImageIndex(store.db, OWN, () => true)
    const key = { publisher: Buffer.alloc(32), name: 'a:1', repository: 'a', expires: 1 }
    store.db.exec(`WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20998)
      INSERT INTO image_history (repository, tag, publisher, moved) SELECT 'b', '1', x'01', i FROM n`)
    for (const moved of [1, 1, 2]) index.set(key, { repository: 'a', tag: '1', gone: true, moved }, '')
    expect(index.history('b', '1').length).toBeLessThanOrEqual(20_000)
  })
})

describe.each([
  ['on the node that pushed', 0, true],
  ['on another node', 1, true],
  ['on a node that has not heard of the push', 1, false],
])('an upstream lookup %s', (_where, mirror, hasHeard) => {
  it('does not move a pushed tag', () => {
    using party = new Party(2)
    const pushed = manifest('vetted')
    party.at(0).move('hub/app', '1', pushed)
    if (hasHeard) party.meet()
    party.at(mirror).move('hub/app', '1', manifest('other', { upstream: true }), START_MS + 1_000)
    party.meet()
    expect(party.means('hub/app', '1')).toEqual([pushed.digest, pushed.digest])
    expect(party.at(1).search('app', 10).images).toMatchObject([{ digest: pushed.digest }])
  })

  it('does not delete a pushed signature', () => {
    using party = new Party(2)
    const signature = manifest('signature', { subject: manifest('image').digest })
    party.at(0).addManifest('hub/app', signature)
    if (hasHeard) party.meet()
    party.at(mirror).addManifest('hub/app', { ...signature, upstream: true })
    party.at(mirror).removeManifest('hub/app', signature.digest, { isMirrored: true })
    party.meet()
    expect(party.tags.map((one) => one.isDeleted('hub/app', signature.digest))).toEqual([false, false])
  })
})

it('a tag that vanished upstream does not take with it a push that its node had not heard of', () => {
  using party = new Party(3)
  party.at(2).move('hub/app', '1', manifest('other', { upstream: true }))
  party.meet()
  party.at(0).move('hub/app', '1', manifest('vetted'))
  party.at(1).move('hub/app', '1', manifest('other', { upstream: true }), START_MS + 1_000)
  party.at(1).remove('hub/app', '1')
  party.meet()
  expect(new Set(party.means('hub/app', '1'))).toEqual(new Set([manifest('vetted').digest]))
})

it('lookups upstream do not displace the history of pushed tags', () => {
  using store = makeStore({ network })
  const index = new ImageIndex(store.db, OWN, () => true)
  const move = (repository: string, moved: number, more = {}) => {
    const key = { publisher: OWN, name: repository, repository, expires: START_MS }
    index.set(key, { repository, tag: '1', moved, gone: true, ...more }, '')
  }
  transaction(store.db, () => {
    move('app', 0)
    for (let moved = 0; moved < 21_000; moved++) move('hub/app', moved, { upstream: true })
  })
  expect(index.history('app', '1')).toHaveLength(1)
})

it('referrers from upstream do not take a pushed one’s place in a list', async () => {
  using party = new Party(1)
  const subject = manifest('image').digest
  party.at(0).addManifest('hub/app', manifest('pushed', { subject }))
  party.clock.at++
  party.at(0).addManifest('hub/app', manifest('mirrored', { subject, upstream: true }))
  const [first] = await party.at(0).referrers('hub/app', subject, soon(), 1)
  expect(first?.body.digest).toBe(manifest('pushed').digest)
})

it('a signature that upstream withdrew before an upgrade can be listed again', () => {
  using party = new Party(2)
  const signature = manifest('signature', { subject: manifest('image').digest, upstream: true })
  party.at(0).removeManifest('hub/app', signature.digest, { isMirrored: true })
  party.meet()
  const { db, records } = party.stores[1] as Store
  db.exec('UPDATE image_tags SET private = NULL, upstream = 0')
  using upgraded = new ImageTags({ db, records, nodes: new Nodes(records), mayPush: () => true })
  upgraded.addManifest('hub/app', signature)
  expect(upgraded.isDeleted('hub/app', signature.digest)).toBe(false)
})

it('deleting a pushed copy by its digest does not report the mirrored tag as gone upstream', () => {
  using party = new Party(2)
  party.at(0).move('hub/app', '1', manifest('same', { upstream: true }))
  party.at(1).move('hub/app', 'mine', manifest('same'))
  party.meet()
  party.at(1).removeManifest('hub/app', manifest('same').digest)
  party.meet()
  expect(party.means('hub/app', '1')).toEqual([undefined, undefined])
  expect(party.at(0).isGoneUpstream('hub/app', '1')).toBe(false)
})
