/** When a member announces its Nix key, and for how long others know it. */
import { afterEach, beforeEach, expect, it } from 'vitest'
import { AnnouncedKeys } from '../../../../../agent/features/nix/trust/announced-keys.ts'
import { CACHE_KEY } from '../../../../../protocols/records/cache-key.ts'
import { clockAt, DAY_MS, makeStore, recordBy, type Store } from '../../../engine/catalog/catalog.ts'

let stack: DisposableStack
let builder: Store
let reader: Store
let heard: AnnouncedKeys
beforeEach(() => {
  stack = new DisposableStack()
  const clock = clockAt()
  builder = stack.use(makeStore({ clock }))
  reader = stack.use(makeStore({ clock }))
  builder.records.onChange((changes) => reader.records.acceptAll(changes.flatMap(({ record }) => record?.bytes ?? [])))
  heard = start(reader, 'reader')
})
afterEach(() => stack.dispose())

const start = (store: Store, signer: string, hasArtifacts = false) =>
  stack.use(new AnnouncedKeys({ ...store, signer, hasArtifacts }))
const known = (keys = heard) => keys.signers([]).flatMap(({ signers }) => signers)
const put = (kind: string, type = '') => builder.records.put({ kind, name: 'a', body: { type }, leaseMs: DAY_MS })

it.each(['artifact', 'filter'])('is announced with the first %s of store paths, and outlasts it', (kind) => {
  start(builder, 'ci')
  put('artifact', 'file')
  expect(known()).toEqual([])
  put(kind, 'nix')
  builder.records.remove(kind, 'a')
  reader.clock.at += 42 * DAY_MS
  reader.records.sweep()
  expect(known()).toEqual(['ci'])
  expect(known(start(reader, 'reader'))).toEqual(['ci'])
})

it('is replaced by a new key, although nothing is published then', () => {
  start(builder, 'stolen', true)[Symbol.dispose]()
  expect(known()).toEqual(['stolen'])
  start(builder, 'new')
  expect(known()).toEqual(['new'])
})

it('is replaced if it comes back from the network after a restore', () => {
  start(builder, 'new')
  builder.records.accept(recordBy(builder.key, { ...CACHE_KEY, body: { v: 1, signer: 'stolen' } }).bytes)
  put('presence')
  expect(known()).toEqual(['new'])
})

it('supersedes the key in its member’s artifacts', () => {
  const listed = [{ publisher: builder.records.publisher, signers: ['old'] }]
  expect(heard.signers(listed)).toEqual(listed)
  start(builder, 'new', true)
  expect(heard.signers(listed)).toMatchObject([{ signers: ['new'] }])
})
