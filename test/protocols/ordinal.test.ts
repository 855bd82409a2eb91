/** A member that chose the highest number could never be outbid, even after its revocation. */
import { expect, it } from 'vitest'
import { encodeCbor } from '../../protocols/cbor.ts'
import { decodeRunRequest } from '../../protocols/run/exchange.ts'
import { call } from '../../protocols/run/failover.ts'
import { instanceIn } from '../../protocols/run/instance.ts'
import vectors from '../../protocols/run/vectors.json' with { type: 'json' }
import { bodyOf, emptyEntry, entryIn } from '../../protocols/volume/volume.ts'
import { vpcIn } from '../../protocols/vpc/vpc.ts'

const DAY_MS = 24 * 3_600_000
const node = '12D3KooWQStYfVeGY6YoNFH3onR1VGfFeXDwZriFFBj5xre1bS2C'
const { name, slot, app } = vectors.instance
const term = { revision: 0, epoch: 1, holder: node, app, wanted: 'running' }
const instance = {
  name,
  slot,
  app,
  source: '',
  services: [],
  volumes: [],
  vpcs: [],
  since: 1,
  restarts: 0,
  state: 'running',
}
const volume = emptyEntry({ sizeBytes: 2 ** 30, copies: 2 })

function runRequest(epoch: number): unknown {
  try {
    return decodeRunRequest(encodeCbor({ op: 'run', name, slot, epoch, app: Uint8Array.of(0), until: 'started' }))
  } catch {
    return undefined
  }
}

it.each<[string, (value: number) => unknown]>([
  ['the epoch of a request', runRequest],
  ['the epoch of an instance', (epoch) => instanceIn({ name: `${name}.${slot}`, body: { ...instance, epoch } })],
  ['the epoch of a term', (epoch) => call.safeParse({ kind: 'hold', term: { ...term, epoch } }).data],
  ['the revision of a term', (revision) => call.safeParse({ kind: 'hold', term: { ...term, revision } }).data],
  ['the time of a VPC', (at) => vpcIn({ name: 'lab', body: { definition: { at }, apps: [] } })],
  [
    'the epoch of a writer',
    (epoch) => entryIn(bodyOf({ ...volume, writers: [{ id: 'a'.repeat(16), epoch, node, from: undefined }] })),
  ],
])('limits %s by the clock', (_what, read) => {
  expect(read(Date.now() + 365 * DAY_MS)).toBeDefined()
  expect(read(Date.now() + 367 * DAY_MS)).toBeUndefined()
})
