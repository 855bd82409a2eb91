/** How much work publishers can add to a search. */
import { DatabaseSync } from 'node:sqlite'
import { expect, it } from 'vitest'
import { Vocabulary } from '../../../../agent/engine/catalog/search-query.ts'

const LETTERS = 'abcdefghijklmnopqrstuvwx'.split('')

/** How often the query for `typed` makes FTS5 read the occurrences of `linux`. */
function readsOfLinux(names: readonly string[], typed: string): number {
  using db = new DatabaseSync(':memory:')
  db.exec('CREATE VIRTUAL TABLE words USING fts5 (name)')
  for (const name of names) db.prepare('INSERT INTO words VALUES (?)').run(name)
  const query = new Vocabulary(db, 'words', 'SELECT name AS text FROM words').query(typed)
  expect(db.prepare('SELECT 1 FROM words WHERE words MATCH ?').get(query)).toBeDefined()
  return query.split('linux').length - 1
}

it('gives a long name few alternatives, however many publishers offer', () => {
  const name = 'app-x86-64-unknown-linux-gnu'
  expect(
    readsOfLinux(
      LETTERS.map((letter) => letter + name),
      name,
    ),
  ).toBe(4)
})

it('does not repeat a phrase for each completion of a common prefix', () => {
  const names = LETTERS.map((letter) => `linux-musl${letter} `.repeat(1_000))
  expect(readsOfLinux([...names, ...names, ...names], 'linux-musl')).toBe(1)
})

it('completes a word without stepping over what strangers have deleted', () => {
  using db = new DatabaseSync(':memory:')
  db.exec("CREATE VIRTUAL TABLE words USING fts5 (name); INSERT INTO words VALUES ('holidays')")
  const vocabulary = new Vocabulary(db, 'words', 'SELECT name AS text FROM words', { isOpen: true })
  expect(vocabulary.query('holid')).toContain('*')
  db.prepare('INSERT INTO words VALUES (?)').run(Array.from({ length: 300_000 }, (_, nth) => `holid${nth}`).join(' '))
  db.exec('DELETE FROM words WHERE rowid = 2')
  vocabulary.changed()
  expect(vocabulary.query('holid')).toBe('("holid" OR "holidays")')
})
