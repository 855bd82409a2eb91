/** The words in a folder's file names. They go into its record, so every node can search them without fetching anything. */
import { FILE_WORDS_BYTES_MAX } from '../../../../protocols/artifact/artifact.ts'
import type { Entry } from '../../../../protocols/artifact/entry.ts'
import { pathText } from '../../../../protocols/artifact/tree.ts'

/** If not all words fit, those without digits are preferred, and then the more frequent ones. */
export function fileWordsOf(entries: readonly Pick<Entry, 'path'>[]): { fileWords: string; isComplete: boolean } {
  const counts = new Map<string, number>()
  for (const { path } of entries) {
    const words = pathText(path)
      .toLowerCase()
      .match(/[\p{L}\p{M}\p{N}]+/gu)
    for (const word of words ?? []) counts.set(word, (counts.get(word) ?? 0) + 1)
  }
  const ranked = [...counts]
    .map(([word, count]) => ({ word, count, digits: Number(/\d/.test(word)) }))
    .sort((a, b) => a.digits - b.digits || b.count - a.count)
  const kept: string[] = []
  let sizeBytes = 0
  for (const { word } of ranked) {
    sizeBytes += Buffer.byteLength(word) + 1
    if (sizeBytes > FILE_WORDS_BYTES_MAX) break
    kept.push(word)
  }
  return { fileWords: kept.join(' '), isComplete: kept.length === ranked.length }
}
