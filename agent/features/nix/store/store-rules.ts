/**
 * Configured name patterns that keep store paths private in every sharing mode. `*` matches any text and `?` any
 * character, ignoring case. One that begins with `!` exempts names from the others. StoreIndex also withholds the referrers of private paths.
 */
import { PRIVATE_PATHS } from '../keys.ts'

export class StoreRules {
  readonly #pattern: RegExp | undefined
  readonly #exceptions: RegExp | undefined

  /** The user's patterns add to the built-in ones. */
  static with(configured: readonly string[]): StoreRules {
    return new StoreRules([...PRIVATE_PATHS, ...configured])
  }

  constructor(patterns: readonly string[]) {
    this.#pattern = anyOf(patterns.filter((one) => !one.startsWith('!')))
    this.#exceptions = anyOf(patterns.flatMap((one) => (one.startsWith('!') ? one.slice(1) : [])))
  }

  /** Whether a path of this name, which is what follows the hash part and its dash, is private. */
  isPrivate(name: string): boolean {
    return this.#pattern?.test(name) === true && !this.#exceptions?.test(name)
  }

  /** The same for a full path. */
  isPrivatePath(path: string): boolean {
    return this.isPrivate(storePathName(path))
  }
}

/** The name after the hash part, given a full path or a base name. */
export function storePathName(path: string): string {
  return path.slice(path.lastIndexOf('/') + 1).slice(33)
}

function anyOf(patterns: readonly string[]): RegExp | undefined {
  return patterns.length === 0 ? undefined : new RegExp(`^(?:${patterns.map(sourceOf).join('|')})$`, 'i')
}

function sourceOf(pattern: string): string {
  const parts = pattern.split(/([*?])/).map((part) => {
    if (part === '*') return '.*'
    return part === '?' ? '.' : part.replace(/[.+^${}()|[\]\\]/g, '\\$&')
  })
  return parts.join('')
}
