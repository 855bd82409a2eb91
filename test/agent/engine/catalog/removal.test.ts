/** Removals whose size others decide are spread over many turns of the event loop, and what they remove is hidden at once. */
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished, vi } from 'vitest'
import { cpuMs } from '../../../../agent/base/slices.ts'
import { Nodes } from '../../../../agent/engine/catalog/nodes.ts'
import { PacedWork } from '../../../../agent/engine/catalog/paced-work.ts'
import { acceptInTurns } from '../../../../agent/engine/catalog/sync.ts'
import { UsedPublishers } from '../../../../agent/engine/catalog/used-publishers.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { ARTIFACT_KIND, Artifacts } from '../../../../agent/features/artifacts/artifacts.ts'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { DAY_MS, MINUTE_MS, makeStore, recordBy, START_MS, until } from './catalog.ts'

const FOLDERS = 10
const stranger = ephemeralNodeKey()
const names = Array.from({ length: FOLDERS }, (_, nth) => `f${nth}`)
const fileWords = Array.from({ length: 7_000 }, (_, nth) => (1_296 + nth * 6).toString(36)).join(' ')

/** A slice then ends after its first step, however fast this machine is. */
function slowCpu(): Disposable {
  let user = process.threadCpuUsage().user
  return vi.spyOn(process, 'threadCpuUsage').mockImplementation(() => {
    user += 10_000
    return { user, system: 0 }
  })
}

function makeView(path = ':memory:') {
  const store = makeStore({ path })
  const artifacts = new Artifacts({ db: store.db, records: store.records, nodes: new Nodes(store.records) })
  const count = (where: string) => Number(store.db.prepare(`SELECT count(*) AS n FROM ${where}`).get()?.n)
  const fill = (leaseMs: number) => {
    const body = { type: 'folder', cid: manifestCid(Buffer.from('x')), sizeBytes: 1, description: 'wordy', fileWords }
    for (const [seq, name] of names.entries())
      store.records.accept(recordBy(stranger, { kind: ARTIFACT_KIND, name, seq, leaseMs, body }).bytes)
    expect(count('artifact_words')).toBe(FOLDERS)
  }
  const dispose = () => {
    artifacts[Symbol.dispose]()
    store[Symbol.dispose]()
  }
  return { ...store, artifacts, count, fill, [Symbol.dispose]: dispose }
}

it('records that expire together are hidden at once, and removed a few at a time', async () => {
  using view = makeView()
  view.fill(DAY_MS)
  using _cpu = slowCpu()
  view.clock.at += DAY_MS
  // Any peer can ask for the digests, which starts a sweep.
  Array.from(view.records.recount())
  expect(view.count('artifact_words')).toBeGreaterThan(0)
  for (const words of ['', 'wordy', 'word', 'f9']) expect(view.artifacts.search(words, 20).artifacts).toEqual([])
  expect(view.artifacts.meanings('f9')).toEqual([])
  expect(view.records.list(ARTIFACT_KIND).toArray()).toEqual([])
  expect(view.records.positions(stranger.publicKey)).toEqual([])
  await until(() => view.count('artifact_words') === 0)
  expect(view.records.counts().records).toBe(0)
})

it.each([
  ['expired', DAY_MS],
  ['were held in memory', MINUTE_MS],
])('a start does not wait for the removal of records that %s', async (_what, leaseMs) => {
  const directory = mkdtempSync(join(tmpdir(), 'removal-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  const path = join(directory, 'state.db')
  {
    using before = makeView(path)
    before.fill(leaseMs)
    before.db.exec(`UPDATE main.records SET expires = ${START_MS}; UPDATE artifacts SET expires = ${START_MS}`)
  }
  using _cpu = slowCpu()
  using view = makeView(path)
  expect(view.count('artifact_words')).toBeGreaterThan(0)
  await until(() => view.count('artifact_words') === 0)
})

it('small deletions of large records take several turns', async () => {
  using view = makeView()
  view.fill(DAY_MS)
  const deletions = names.map(
    (name, nth) => recordBy(stranger, { kind: ARTIFACT_KIND, name, seq: FOLDERS + nth, deleted: true }).bytes,
  )
  const left: number[] = []
  // Turns also end by time.
  using _now = vi.spyOn(performance, 'now').mockReturnValue(0)
  const outcomes = await acceptInTurns(view.records, deletions, {
    turn: async () => void left.push(view.count('artifacts')),
  })
  expect(outcomes).toEqual(names.map(() => 'new'))
  expect(left).toEqual([8, 6, 4, 2])
})

it('a search does not wait for all of a renamed publisher’s records', async () => {
  using view = makeView()
  view.fill(DAY_MS)
  const body = { name: 'attic', version: '1', capabilities: { system: 'x', cpus: 1, memoryBytes: 1 } }
  view.records.accept(recordBy(stranger, { kind: 'presence', name: 'node', body }).bytes)
  using _cpu = slowCpu()
  expect(view.artifacts.search('attic', 20).artifacts.length).toBeLessThan(FOLDERS)
  await until(() => view.count("artifact_words('attic')") === FOLDERS)
})

it('a publisher is expelled in slices', () => {
  using view = makeView()
  view.fill(DAY_MS)
  using _cpu = slowCpu()
  expect(view.records.expel(() => true)).toBe(false)
  expect(view.count('artifacts')).toBeGreaterThan(0)
})

it('endless work pauses in the open network once it has used its share', () => {
  const paced = new PacedWork(false)
  const startedMs = cpuMs()
  // On a busy machine this process may get less than the share, so one step uses up the whole burst.
  paced.run(() => {
    while (cpuMs() < startedMs + 400);
    return true
  })
  expect(paced.waitMs).toBeGreaterThan(0)
  expect(paced.run(() => expect.unreachable())).toBe(true)
})

it('the last thousand publishers that were used are remembered after a restart', () => {
  using db = openDatabase(':memory:')
  const keyOf = (nth: number) => Buffer.from(String(nth).padStart(32))
  const used = new UsedPublishers(db)
  for (const nth of [...Array(1_000).keys(), 0, 1_000]) used.add(keyOf(nth))
  for (const one of [used, new UsedPublishers(db)])
    expect([0, 1, 2, 1_000].map((nth) => one.has(keyOf(nth)))).toEqual([true, false, true, true])
})
