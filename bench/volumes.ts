/**
 * Writing to a volume against writing to the disk that holds its image. As under the agent, the volume is snapshotted every three seconds, and the
 * previous snapshot is deleted. Needs root and btrfs-progs; the goal is meant for a temporary directory on ext4.
 */
import { randomBytes } from 'node:crypto'
import { mkdtempDisposable, open, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { setTimeout as delay, setImmediate as turn } from 'node:timers/promises'
import { connectDisks } from '../agent/system/helpers/volumes/client.ts'
import type { Disks } from '../agent/system/helpers/volumes/disks.ts'
import { startHelper } from '../test/agent/features/volumes/helper.ts'
import { has } from '../test/support/needs.ts'
import { type Bench, byTurns, timed } from './support/harness.ts'

const MIB = 1024 * 1024
const ID = '0'.repeat(32)
const SNAPSHOT_MS = 3_000
const LARGE_MIB = 256
const TURNS = { countMax: 7, msMax: 60_000 }

export const bench: Bench = {
  name: 'volumes',
  question: 'Is writing to a volume as fast as writing to the disk?',
  minutesMax: 10,
  async run(report) {
    if (!has('btrfs')) return report.note('volumes: skipped, because it needs root and btrfs-progs.')
    await using plain = await mkdtempDisposable(join(tmpdir(), 'undernet-bench-'))
    await using helper = await startHelper()
    const disks = connectDisks(helper.socket)
    await disks.mount(ID, 4096 * MIB)
    await disks.checkOut(ID, undefined)
    const volume = await disks.expose(ID, 0)
    await using _snapshots = keepSnapshotting(disks)
    const loads: Record<string, (directory: string) => Promise<number>> = {
      'a SQLite commit, WAL': (directory) => commitMs(directory, 'WAL'),
      'a SQLite commit, rollback journal': (directory) => commitMs(directory, 'DELETE'),
      [`writing and syncing ${LARGE_MIB} MiB`]: largeWriteMs,
    }
    for (const [what, load] of Object.entries(loads)) {
      const { ours, disk } = await byTurns({ ours: () => load(volume), disk: () => load(plain.path) }, TURNS)
      report.result({
        what,
        samples: ours,
        unit: 'ms',
        against: { what: 'the disk', samples: disk },
        goal: { timesAtMost: 1.3 },
      })
    }
  },
}

function keepSnapshotting(disks: Disks): AsyncDisposable {
  const stop = new AbortController()
  const name = (number: number) => `${'0'.repeat(16)}-${number}`
  const loop = async () => {
    for (let last = 1; await delay(SNAPSHOT_MS, true, { signal: stop.signal }).catch(() => false);)
      if (await disks.snapshot(ID, name(last + 1), name(last))) await disks.prune(ID, [name(last++)])
  }
  const running = loop()
  return {
    async [Symbol.asyncDispose]() {
      stop.abort()
      await running
    },
  }
}

/** The mean over the time between two snapshots. */
async function commitMs(directory: string, journal: string): Promise<number> {
  using database = new DatabaseSync(join(directory, `${journal}.db`))
  database.exec(`PRAGMA journal_mode = ${journal}; PRAGMA synchronous = FULL`)
  database.exec('CREATE TABLE IF NOT EXISTS rows (key BLOB PRIMARY KEY, value BLOB)')
  const insert = database.prepare('INSERT INTO rows VALUES (randomblob(16), randomblob(200))')
  const startedMs = performance.now()
  let commits = 0
  for (; performance.now() - startedMs < SNAPSHOT_MS; commits++) {
    insert.run()
    await turn()
  }
  return (performance.now() - startedMs) / commits
}

async function largeWriteMs(directory: string): Promise<number> {
  const [path, block] = [join(directory, 'large'), randomBytes(MIB)]
  const ms = await timed(async () => {
    await using file = await open(path, 'w')
    for (let written = 0; written < LARGE_MIB; written++) await file.write(block)
    await file.sync()
  })
  await rm(path)
  return ms
}
