/** Damaged and missing databases, and the spares that they are rebuilt from. */
import * as fs from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it, onTestFinished } from 'vitest'
import * as database from '../../../../agent/engine/state/database.ts'
import { emptiedMsOf, repairsOf } from '../../../../agent/engine/state/repair.ts'
import { onDamage } from '../../../../agent/engine/state/watched-database.ts'
import { randomFrom } from '../../../support/random.ts'

const { durably, migrate, openDatabase, transaction } = database
const STEPS = [
  `CREATE TABLE parents (name TEXT NOT NULL UNIQUE, value ANY) STRICT;
   CREATE TABLE children (
     parent TEXT REFERENCES parents (name) ON DELETE CASCADE, key BLOB, PRIMARY KEY (parent, key)
   ) STRICT, WITHOUT ROWID;
   CREATE TABLE numbered (nth INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT) STRICT;
   CREATE INDEX by_value ON parents (value);
   CREATE TRIGGER counted AFTER INSERT ON parents BEGIN INSERT INTO numbered (name) VALUES (new.name); END;
   CREATE VIRTUAL TABLE words USING fts5 (word);
   CREATE TABLE piece_lists (hashes BLOB) STRICT;`,
]

function scratch(): string {
  const directory = fs.mkdtempSync(join(tmpdir(), 'undernet-repair-'))
  onTestFinished(() => fs.rmSync(directory, { recursive: true }))
  return directory
}

function open(directory: string) {
  const db = openDatabase(join(directory, 'state.db'))
  migrate(db, 'part', STEPS)
  return db
}

/** A stopped database with one row that matters, and a cache of that size. */
function used(cacheBytes = 100_000): { directory: string; path: string; spare: string } {
  const directory = scratch()
  using db = open(directory)
  durably(db, () => db.exec("INSERT INTO parents VALUES ('kept', 1)"))
  db.exec(`INSERT INTO piece_lists VALUES (randomblob(${cacheBytes}))`)
  return { directory, path: join(directory, 'state.db'), spare: join(directory, 'state.spare') }
}

/** The files as a kill -9 would leave them. */
function killed(directory: string): string {
  const copy = scratch()
  fs.cpSync(directory, copy, { recursive: true, filter: (name) => !name.endsWith('-shm') })
  return copy
}

function overwrite(path: string, offset: number, length = 4_096): void {
  const fd = fs.openSync(path, 'r+')
  fs.writeSync(fd, Buffer.alloc(length, 0xa5), 0, length, offset)
  fs.closeSync(fd)
}

const lose = (directory: string) => {
  for (const name of fs.globSync('state.db*', { cwd: directory })) fs.rmSync(join(directory, name))
}
const namesIn = (db: database.Database) =>
  Array.from(db.prepare('SELECT name FROM parents').iterate(), ({ name }) => name)
const contentsOf = (db: database.Database) =>
  [
    'rowid, *, typeof(value) FROM parents',
    '* FROM children',
    '* FROM numbered',
    "sql FROM sqlite_schema WHERE name != 'repairs' ORDER BY name",
  ].map((rest) => db.prepare(`SELECT ${rest}`, { readBigInts: true }).all())

describe('a database', () => {
  it.each([
    ['cut short', (path: string) => fs.truncateSync(path, 9_000)],
    ['emptied', (path: string) => fs.truncateSync(path)],
    ['something else', (path: string) => fs.writeFileSync(path, 'PNG\r\n')],
    ['overwritten at its beginning', (path: string) => overwrite(path, 0)],
    ['overwritten in the middle', (path: string) => overwrite(path, 12_288)],
  ])('that is %s is set aside and rebuilt', (_how, spoil) => {
    const { directory, path } = used()
    spoil(path)
    const spoiled = fs.readFileSync(path)
    using db = open(directory)
    expect(namesIn(db)).toEqual(['kept'])
    const [repair] = repairsOf(db)
    expect(repair?.source).toBe('spare')
    expect(fs.readFileSync(repair?.aside ?? '').equals(spoiled)).toBe(true)
  })

  it('is checked despite its size if something else has written to it', () => {
    const { directory, path } = used(40_000_000)
    overwrite(path, 4_096 * 5_000)
    using db = open(directory)
    expect(repairsOf(db)).toMatchObject([{ source: 'spare' }])
  })

  it('that is lost after a kill comes back with every commit, in order, and nothing else', async () => {
    const directory = scratch()
    using db = open(directory)
    const random = randomFrom(7)
    const pick = <T>(all: T[]) => all[Math.floor(random() * all.length)] as T
    const name = () => pick(['a', 'b', 'c', 'd', 'e'])
    const value = () => pick([null, 2n ** 62n + 1n, 1, 1.5, '', 'x\0y', new Uint8Array(), Uint8Array.of(0, 255)])
    const changes = [
      () => db.prepare('REPLACE INTO parents VALUES (?, ?)').run(name(), value()),
      () => db.prepare('UPDATE parents SET value = ? WHERE name = ?').run(value(), name()),
      () => db.prepare('UPDATE parents SET rowid = (SELECT max(rowid) + 1 FROM parents) WHERE name = ?').run(name()),
      () => db.prepare('DELETE FROM parents WHERE name = ?').run(name()),
      () => db.exec('INSERT INTO children SELECT name, randomblob(8) FROM parents'),
      () => db.exec("REPLACE INTO children SELECT name, x'' FROM parents"),
      () => db.exec('BEGIN; DELETE FROM parents; ROLLBACK'),
    ]
    for (let round = 0; round < 20; round++) {
      for (let count = 0; count < 10; count++) pick(changes)()
      if (round === 10) migrate(db, 'part', [...STEPS, 'ALTER TABLE numbered ADD COLUMN more TEXT'])
      await Promise.resolve()
      const copy = killed(directory)
      lose(copy)
      using rebuilt = openDatabase(join(copy, 'state.db'))
      expect(contentsOf(rebuilt)).toEqual(contentsOf(db))
    }
  })

  it('that has lost its log after a kill gets its durable commits back', () => {
    const { directory } = used()
    using db = open(directory)
    durably(db, () => db.exec("INSERT INTO parents VALUES ('later', 1)"))
    const copy = killed(directory)
    using intact = open(killed(directory))
    expect(repairsOf(intact)).toEqual([])
    overwrite(join(copy, 'state.db-wal'), 0)
    using rebuilt = open(copy)
    expect(namesIn(rebuilt)).toEqual(['kept', 'later'])
  })

  it('reports damage that a statement meets, and is rebuilt when it is next opened', () => {
    const { directory, path } = used()
    const seen: unknown[] = []
    using _listening = onDamage((damage) => seen.push(damage))
    const db = open(directory)
    overwrite(path, 4_096, fs.statSync(path).size - 4_096)
    db.exec('PRAGMA shrink_memory')
    expect(() => namesIn(db)).toThrow('malformed')
    db.close()
    expect(seen).toEqual([{ file: path, reason: 'database disk image is malformed' }])
    using rebuilt = open(directory)
    expect(namesIn(rebuilt)).toEqual(['kept'])
  })

  it('without a spare is rebuilt from itself if only caches are damaged, and otherwise starts empty', () => {
    const outcomes = [-8_192, 4_096].map((offset) => {
      const { directory, path, spare } = used()
      fs.rmSync(spare)
      overwrite(path, offset < 0 ? fs.statSync(path).size + offset : offset)
      using db = open(directory)
      return [repairsOf(db)[0]?.source, namesIn(db), emptiedMsOf(db) !== undefined]
    })
    expect(outcomes).toEqual([
      ['itself', ['kept'], false],
      ['nothing', [], true],
    ])
  })

  it('keeps the first damaged file and the last two', () => {
    const { directory, path } = used()
    for (let nth = 0; nth < 5; nth++) {
      fs.writeFileSync(path, `rubbish ${nth}`)
      open(directory).close()
    }
    const kept = fs.globSync(`${path}.damaged-*Z`).map((one) => fs.readFileSync(one, 'utf8'))
    expect(kept.sort()).toEqual(['rubbish 0', 'rubbish 3', 'rubbish 4'])
  })
})

describe('a spare', () => {
  it.each([
    ['damaged', (spare: string) => overwrite(spare, 12_288)],
    ['missing', (spare: string) => fs.rmSync(spare)],
  ])('that is %s is written again', (_how, spoil) => {
    const { directory, spare } = used()
    spoil(spare)
    open(directory).close()
    lose(directory)
    using db = open(directory)
    expect(namesIn(db)).toEqual(['kept'])
  })

  it('follows a database that was replaced by an older one on purpose', () => {
    const { directory, path } = used()
    const older = fs.readFileSync(path)
    {
      using db = open(directory)
      durably(db, () => db.exec("INSERT INTO parents VALUES ('later', 1)"))
    }
    fs.writeFileSync(path, older)
    open(directory).close()
    lose(directory)
    using db = open(directory)
    expect(namesIn(db)).toEqual(['kept'])
  })

  it('that cannot be written fails no write, and catches up', () => {
    const directory = scratch()
    const db = open(directory)
    fs.mkdirSync(join(directory, 'state.spare'))
    durably(db, () => db.exec("INSERT INTO parents VALUES ('kept', 1)"))
    expect(database.spareOf(db)?.fault).toContain('unable to open')
    fs.rmdirSync(join(directory, 'state.spare'))
    db.close()
    lose(directory)
    using rebuilt = open(directory)
    expect(namesIn(rebuilt)).toEqual(['kept'])
  })

  it('retains no deleted secret, and goes with its database', () => {
    const { directory, path } = used()
    const db = open(directory)
    durably(db, () => db.exec("INSERT INTO parents VALUES ('other', 'a-secret')"))
    transaction(db, () => db.exec("DELETE FROM parents WHERE name = 'other'"))
    database.dropHistory(db)
    expect(
      fs.readdirSync(directory).filter((name) => fs.readFileSync(join(directory, name)).includes('a-secret')),
    ).toEqual([])
    db.close()
    database.removeDatabase(path)
    expect(fs.readdirSync(directory)).toEqual([])
  })
})
