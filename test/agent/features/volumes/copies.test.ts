/** Which members are asked to keep a copy. */
import { expect, it } from 'vitest'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import { Copies } from '../../../../agent/features/volumes/copies.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { makeFounder } from '../../engine/credentials/homes.ts'

const catalog = { allows: () => true, isUnsaved: () => false }

it('prefers another zone by the label in force, not by the certificate that a member announces', async () => {
  const { net, issuer } = makeFounder()
  const [writer, ...others] = ['writer', 'b', 'c', 'd'].map((name) => {
    const key = makeKey().publicKey
    const chain = issuer.issue(net, { subject: key, name, labels: { zone: 'here' } })
    return { ...chain.statement, key, chain, peerId: peerIdOf(key) }
  })
  const members = { list: () => others, get: (id: string) => [writer, ...others].find((one) => one?.peerId === id) }
  const history = { heads: () => [] }
  const replica = { volume: { key: 'db', copies: 1, entries: [], writer, history }, update: () => undefined }
  for (const moved of others) {
    const asked: string[] = []
    const peers = { isOnline: () => true, refresh: () => new Map(), ask: (peerId: string) => asked.push(peerId) }
    const network = { self: writer?.peerId, members, membership: net }
    issuer.relabel(net, moved, { zone: 'there' })
    const copies = new Copies(replica as never, { network, peers, catalog, facesInternet: () => false } as never)
    await copies.keep(new AbortController().signal)
    expect(asked).toEqual([moved.peerId])
    issuer.relabel(net, moved, { zone: 'here' })
  }
})

it('asks a member that faces the Internet last, and only if the others do not suffice', async () => {
  const members = { list: () => ['a', 'b', 'c'].map((peerId) => ({ peerId })), get: () => undefined }
  for (const exposed of ['a', 'b', 'c'])
    for (const copies of [2, 3]) {
      const asked = []
      const volume = { key: 'db', copies, entries: [], writer: { peerId: 'self' }, history: { heads: () => [] } }
      const peers = { isOnline: () => true, refresh: () => new Map(), ask: (peerId) => asked.push(peerId) }
      const deps = { network: { self: 'self', members }, peers, catalog, facesInternet: (one) => one === exposed }
      await new Copies({ volume, update: () => undefined }, deps).keep(new AbortController().signal)
      expect([asked.length, asked.indexOf(exposed)]).toEqual(copies === 2 ? [2, -1] : [3, 2])
    }
})
