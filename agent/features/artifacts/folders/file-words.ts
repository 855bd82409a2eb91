/** The words in a folder's file names. They go into its record, so every node can search them without fetching anything. */
import { FILE_WORDS_BYTES_MAX } from '../../../../protocols/artifact/artifact.ts'
import { pathText } from '../../../../protocols/artifact/tree.ts'
import { eachInSlices } from '../../../base/slices.ts'

type Ranked = { fileWords: string; isComplete: boolean }

export class FileWords {
  readonly #counts = new Map<string, number>()
  #pages = new Set<string>()
  #ranked: Ranked | undefined

  /** Each text has the paths of one page. Only those that differ from the previous call's are read. */
  async of(texts: Iterable<string>): Promise<Ranked> {
    const [before, after] = [this.#pages, new Set(texts)]
    this.#pages = after
    await eachInSlices(after.difference(before), (text) => this.#count(text, 1))
    await eachInSlices(before.difference(after), (text) => this.#count(text, -1))
    this.#ranked ??= this.#rank()
    return this.#ranked
  }

  #count(paths: string, step: number): void {
    this.#ranked = undefined
    const text = pathText(paths).toLowerCase()
    for (const word of text.match(/[\p{L}\p{M}\p{N}]+/gu) ?? []) {
      const count = (this.#counts.get(word) ?? 0) + step
      if (count === 0) this.#counts.delete(word)
      else this.#counts.set(word, count)
    }
  }

  /** If not all words fit, those without digits are preferred, and then the more frequent ones. */
  #rank(): Ranked {
    const ranked = Array.from(this.#counts, ([word, count]) => ({ word, count, digits: Number(/\d/.test(word)) }))
    ranked.sort((a, b) => a.digits - b.digits || b.count - a.count)
    const kept: string[] = []
    let sizeBytes = 0
    for (const { word } of ranked) {
      sizeBytes += Buffer.byteLength(word) + 1
      if (sizeBytes > FILE_WORDS_BYTES_MAX) break
      kept.push(word)
    }
    return { fileWords: kept.join(' '), isComplete: kept.length === ranked.length }
  }
}
