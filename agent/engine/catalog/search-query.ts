/**
 * Search text as an SQLite FTS5 query. The text is never read as FTS syntax: every word is quoted.
 *
 * FTS5 finds only whole words and prefixes, and a trigram index would be several times as large. So a word with few matches is widened
 * instead: a scan finds the indexed words that contain it or, if there are none, that are one typo away.
 *
 * Known gap: any publisher can keep a typo from being forgiven in its network, by publishing that word.
 */
import type { StatementSync } from 'node:sqlite'
import type { Database } from '../state/database.ts'

/** Input beyond these limits is ignored. */
const WORDS_MAX = 16
const QUERY_LENGTH_MAX = 500
/** A common word matches much of a large catalog, and ranking is slow, so only the newest matches are ranked: this many more than requested. */
export const RANKED_MAX = 250
/** In the open network, the newest matches that are looked at to find those. Strangers can add any number that are then skipped. */
export const VISITED_MAX = 2_000
/** Ranking visits every occurrence of a word once for each term of the query, and publishers choose the text. Entries with more come last. */
const RANKED_BYTES_MAX = 1_024
/** A word with this many matches fills the screen without being widened. */
const ENOUGH_MATCHES = 50
/** Shorter words are part of too many others, and longer ones are ids. */
const WIDENED_LENGTH = { min: 3, max: 32 }
/** Words widened per query, at one scan each, and the alternatives that each may get. */
const WIDENED_MAX = 3
const ALTERNATIVES_MAX = 24
const ALTERNATIVE_LENGTH_MAX = 128
/** In all alternatives of a query that are phrases. FTS5 compares positions in every entry that has their words, and no LIMIT counts those that fail. */
const PHRASE_WORDS_MAX = 18
/** FTS5 merges all that a prefix matches before any limit applies. Beyond this many occurrences, only some completions are searched for. */
const PREFIXED_MAX = 50_000
/**
 * Deleted words stay in the index until FTS5 merges it, and a search for a prefix steps over them without any limit. So where strangers
 * publish, an index with more pages (of 4 KB) is asked only for whole words and indexed prefixes, and widening completes the others.
 */
const STRANGERS_PAGES_MAX = 500
/** The lengths for which the tables have an index of prefixes. */
const INDEXED_PREFIXES = [2, 3]
/** Occurrences of one word in an entry that are indexed. Matching a phrase visits each. */
const REPEATS_MAX = 8
/** Of a stranger's entry. FTS5 takes quadratic time for words that are made to collide in its hash table. */
const STRANGERS_WORDS_MAX = 1_000
/** What is examined of it, repetitions included. Folding can make a word 18 times as long. */
const EXAMINED = { wordsMax: 3_000, foldedLengthMax: 32_768 }
/** A scan reads this many names, and all the text of this many of the newest entries. */
const SCANNED_NAMES_MAX = 200_000
const SCANNED_ENTRIES_MAX = 1_000
/** Characters kept of each of the two; 100,000 typical names take 2 million. */
const TEXT_LENGTH_MAX = 3_000_000
/** Occurrences examined per scan. */
const OCCURRENCES_MAX = 2_000
/** Where a typo is forgiven. In a number or a short word, another character means something else. */
const LETTERS = /\p{L}{4,}/gu
/** Has an extension or an underscore, unlike a package such as `hello-2.12`, whose words must stay in order. */
const FILE_NAME = /_|\.\d?[a-z][a-z\d]*$/i
/** Approximate classes for lower-case text: Unicode properties are several times slower. */
const IN_WORD = '[0-9a-z\\xdf-\\u1fff\\u3040-\\ud7ff]'
const LETTER = '[a-z\\xdf-\\u1fff]'
/** What FTS5 splits words at. It uses Unicode 6.1, in which a few of today's letters were marks. */
const SEPARATORS = /(?:[^\p{L}\p{N}]|[\u19b0-\u19c9\u1cf2\u1cf3])+/u

/** All words must match, the last one as a prefix. `widen` gives a word's alternatives. Empty if the text contains no word. */
export function queryOf(
  typed: string,
  widen: (word: string) => string[] = () => [],
  asPrefix = (word: string) => `${quoted(word)}*`,
): string {
  const words = typed
    .slice(0, QUERY_LENGTH_MAX)
    .split(/[\s\0]+/u)
    .filter((word) => /[\p{L}\p{N}]/u.test(word))
    .slice(0, WORDS_MAX)
  return words
    .map((word, nth) => [
      nth === words.length - 1 ? asPrefix(word) : quoted(word),
      ...widen(word).map(quoted),
      ...asFileName(word),
    ])
    .map((terms) => `(${terms.join(' OR ')})`)
    .join(' AND ')
}

/** A stranger's text for the index, without what FTS5 would take for further repetitions of a word, too many words, or overlong ones. */
export function withFewRepeats(text: string): string {
  const counts = new Map<string, number>()
  // To FTS5, marks that are newer than its Unicode are letters. Each may make another word.
  let marks = 0
  // FTS5 folds less than we do.
  const spellings = new Set<string>()
  let [examined, foldedLength] = [0, 0]
  const isFull = () => spellings.size + marks > STRANGERS_WORDS_MAX
  const isFew = (spelling: string) => {
    const token = folded(spelling)
    examined++
    foldedLength += token.length
    spellings.add(spelling)
    const count = (counts.get(token) ?? 0) + 1
    counts.set(token, count)
    return (spelling === '' || count <= REPEATS_MAX) && !isFull()
  }
  const isKept = (word: string) => {
    if (word.length > ALTERNATIVE_LENGTH_MAX) return false
    marks += word.match(/\p{M}/gu)?.length ?? 0
    return word.split(SEPARATORS).every(isFew)
  }
  const kept: string[] = []
  // FTS5 ignores some accents and splits a word at others.
  for (const [word] of text.replace(/[\u0300-\u036f]/g, '').matchAll(/[\p{L}\p{M}\p{N}]+/gu)) {
    if (isKept(word)) kept.push(word)
    if (isFull() || examined > EXAMINED.wordsMax || foldedLength > EXAMINED.foldedLengthMax) break
  }
  return kept.join(' ')
}

/** SQL for a match's score, lowest first. `column` is the one with free text. */
export function scoreIn(table: string, weights: string, column: string): string {
  return `iif(octet_length(${table}.${column}) > ${RANKED_BYTES_MAX}, 0, bm25(${table}, ${weights}))`
}

/** A folder's record has the words of its file names in no useful order, so `IMG_12.jpg` cannot match as a phrase. */
function asFileName(word: string): string[] {
  const parts = word.match(/[\p{L}\p{M}\p{N}]+/gu) ?? []
  return FILE_NAME.test(word) ? [`(${parts.slice(0, WORDS_MAX).map(quoted).join(' AND ')})`] : []
}

/** The words of one FTS5 table. */
export class Vocabulary {
  readonly #count: StatementSync
  readonly #newest: StatementSync
  readonly #names: StatementSync
  readonly #occurrence: StatementSync
  readonly #excessPage: StatementSync | undefined
  /** What is scanned; read when it is first needed after a change. */
  #text: string | undefined

  /** `names` is a SELECT of every entry's name, as `text`, that an index covers. */
  constructor(db: Database, table: string, names: string, { isOpen = false } = {}) {
    const columns = db
      .prepare(`SELECT * FROM ${table}`)
      .columns()
      .map(({ name }) => name)
    // Any three letters occur in some peer id, so only the publisher's name counts, which follows it.
    const texts = columns.map((name) => (name === 'publisher' ? "substr(publisher, instr(publisher, ' '))" : name))
    this.#newest = db.prepare(
      `SELECT concat_ws(' ', ${texts.join(', ')}) AS text FROM ${table} ORDER BY rowid DESC LIMIT ${SCANNED_ENTRIES_MAX}`,
    )
    this.#names = db.prepare(
      `SELECT substr(group_concat(text, ' '), 1, ${TEXT_LENGTH_MAX}) AS text FROM (${names} LIMIT ${SCANNED_NAMES_MAX})`,
    )
    this.#count = db.prepare(
      `SELECT count(*) AS count FROM (SELECT 1 FROM ${table} WHERE ${table} MATCH ? LIMIT ${ENOUGH_MATCHES})`,
    )
    db.exec(`CREATE VIRTUAL TABLE IF NOT EXISTS temp.${table}_terms USING fts5vocab (main, ${table}, instance)`)
    this.#occurrence = db.prepare(`SELECT term FROM ${table}_terms WHERE term >= ? AND term <= ? LIMIT 1 OFFSET ?`)
    if (isOpen) this.#excessPage = db.prepare(`SELECT 1 FROM ${table}_data LIMIT 1 OFFSET ${STRANGERS_PAGES_MAX}`)
  }

  /** Call whenever the table changes. */
  changed(): void {
    this.#text = undefined
  }

  /** Like queryOf, but also matches parts of words and forgives one typo in a word. */
  query(typed: string): string {
    let scans = 0
    let phraseWords = 0
    const widen = (word: string) => {
      if (word.length < WIDENED_LENGTH.min || word.length > WIDENED_LENGTH.max || scans === WIDENED_MAX) return []
      const count = (term: string) => (this.#count.get(term) as { count: number }).count
      if (count(quoted(word)) === ENOUGH_MATCHES) return []
      const prefixed = count(this.#asPrefix(word))
      if (prefixed === ENOUGH_MATCHES && typed.trimEnd().endsWith(word)) return []
      scans++
      // Publishers choose the alternatives, and each word of a phrase costs as much as a query of its own.
      const wordsMax = word.split(SEPARATORS).length
      return this.#alternatives(word.toLowerCase(), prefixed > 0).filter((one) => {
        const { length } = one.split(SEPARATORS)
        if (length === 1 || length > wordsMax) return length === 1
        phraseWords += length
        return phraseWords <= PHRASE_WORDS_MAX
      })
    }
    return queryOf(typed, widen, (word) => this.#asPrefix(word))
  }

  #asPrefix(word: string): string {
    const tokens = tokensOf(word)
    const prefix = tokens.pop() ?? ''
    const termAt = (from: string, nth: number) =>
      this.#occurrence.get(from, `${prefix}\u{10ffff}`, nth)?.term as string | undefined
    if (INDEXED_PREFIXES.includes(Array.from(prefix).length)) return `${quoted(word)}*`
    if (this.#excessPage?.get() !== undefined) return quoted(word)
    if (termAt(prefix, PREFIXED_MAX) === undefined) return `${quoted(word)}*`
    const terms = [prefix]
    while (terms.length < ALTERNATIVES_MAX) {
      const next = termAt(`${terms.at(-1)}\x01`, 0)
      if (next === undefined) break
      terms.push(next)
    }
    const completions = terms.map(quoted).join(' OR ')
    // A phrase for each completion would repeat the work for the words before it.
    return tokens.length === 0 ? completions : `(${quoted(tokens.join(' '))} AND (${completions}))`
  }

  /** Stops as soon as it has enough, since a thousand entries can have ten times as much. */
  #read(): string {
    let text = ''
    for (const row of this.#newest.iterate()) {
      text += `${row.text as string} `
      if (text.length >= TEXT_LENGTH_MAX) break
    }
    return `${text}${(this.#names.get()?.text as string | null) ?? ''}`
  }

  #alternatives(word: string, isKnown: boolean): string[] {
    const typos = isKnown ? [] : typoPatterns(word)
    this.#text ??= this.#read().toLowerCase()
    const text = this.#text
    const containing = wordsIn(text, `(${RegExp.escape(word)})(?<=(${IN_WORD}*)\\1)${IN_WORD}*`)
    if (containing.length > 0 || typos.length === 0) return containing.filter((other) => other !== word)
    return wordsIn(text, `(?<!${IN_WORD})(?:${typos.join('|')})(?!${IN_WORD})`)
  }
}

/** A word as FTS5 indexes it: in lower case, and without the accents of Latin letters. */
function tokensOf(word: string): string[] {
  const plain = word
    .toLowerCase()
    .normalize('NFD')
    .replace(/(?<=[a-z])[\u0300-\u036f]+/g, '')
  return plain.normalize('NFC').split(SEPARATORS).filter(Boolean)
}

/** The distinct matches of a pattern, each preceded by its second group: the start of the word, which a lookbehind finds fastest. */
function wordsIn(text: string, pattern: string): string[] {
  const matches = text.matchAll(new RegExp(pattern, 'g')).take(OCCURRENCES_MAX)
  // FTS5 ignores accents, and would count each occurrence once for every spelling.
  const words = new Set(
    matches.map(([match, , start = '']) => start + match).filter(({ length }) => length <= ALTERNATIVE_LENGTH_MAX),
  )
  return [...new Map(words.values().map((word) => [folded(word), word])).values()].slice(0, ALTERNATIVES_MAX)
}

/** Patterns for the word with one letter wrong, extra, missing, or swapped with the next. */
function typoPatterns(word: string): string[] {
  const around = (from: number, pattern: string, to: number) =>
    `${RegExp.escape(word.slice(0, from))}${pattern}${RegExp.escape(word.slice(to))}`
  return [...word.matchAll(LETTERS)].flatMap(({ 0: { length }, index }) => {
    const end = index + length
    const patterns = [around(end, LETTER, end)]
    for (let at = index; at < end; at++) {
      patterns.push(around(at, `${LETTER}?`, at + 1), around(at, LETTER, at))
      if (at + 1 < end) patterns.push(around(at, `${word[at + 1]}${word[at]}`, at + 2))
    }
    return patterns
  })
}

function quoted(word: string): string {
  return `"${word.replaceAll('"', '""')}"`
}

/** Text without case or accents, for comparing. Marks are removed first, since normalising sorts them in quadratic time. */
function folded(text: string): string {
  return text.replace(/\p{M}/gu, '').normalize('NFKD').replace(/\p{M}/gu, '').toLowerCase().toUpperCase()
}
