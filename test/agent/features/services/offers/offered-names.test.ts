/** The names of services are remembered within a limit. */
import { expect, it } from 'vitest'
import type { Change } from '../../../../../agent/engine/catalog/records.ts'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { OFFERED_NAMES_MAX, OfferedNames } from '../../../../../agent/features/services/offers/offered-names.ts'
import { SERVICE_KIND } from '../../../../../protocols/service/service.ts'
import { liveHeapBytes } from '../../../../support/garbage.ts'
import { memoryLog } from '../../nix/peers.ts'

it('keeps a name through another member’s flood and a restart, but not for ever', () => {
  using db = openDatabase(':memory:')
  let now = Date.now()
  let tell: (changes: Change[]) => void
  const onChange = (listener: typeof tell) => {
    tell = listener
    return () => undefined
  }
  const start = () =>
    new OfferedNames({
      db,
      records: { list: () => [].values(), onChange, now: () => now },
      isAllowed: (_key, name) => name === 'db',
      log: memoryLog(),
    })
  const offer = (name: string, publisher: Uint8Array) =>
    tell([{ kind: SERVICE_KIND, name, publisher, record: { deleted: false } } as Change])
  const [honest, flooder] = [new Uint8Array(32).fill(1), new Uint8Array(32).fill(2)]
  using _first = start()
  offer('db', honest)
  for (let nth = 0; nth < OFFERED_NAMES_MAX; nth++) offer(`s${nth}`, flooder)

  using names = start()
  expect(['db', 's0', 's1000'].map((name) => names.offerersOf(name).length)).toEqual([1, 0, 1])
  expect(['db', 's1000'].map((name) => names.offerersOf(name)[0]?.wasAllowed)).toEqual([true, false])
  now += 91 * 24 * 3_600_000
  expect(names.offerersOf('db')).toEqual([])
})

it('holds no bodies while it reads the stored records, since those could fill the heap at every start', () => {
  using db = openDatabase(':memory:')
  const before = liveHeapBytes()
  let grownBytes = Number.NaN
  function* list() {
    for (let nth = 0; nth < 100; nth++)
      yield { name: `s${nth}`, publisher: new Uint8Array(32), body: Array<number>(2 ** 17).fill(nth) } as never
    grownBytes = liveHeapBytes() - before
  }
  const records = { list, onChange: () => () => undefined, now: Date.now }
  using _names = new OfferedNames({ db, records, isAllowed: () => true, log: memoryLog() })
  expect(grownBytes).toBeLessThan(20 * 2 ** 20)
})
