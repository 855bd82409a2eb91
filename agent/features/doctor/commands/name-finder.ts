/** Finds any of many names in a text, in time that does not depend on their number, as a regular expression's would. */

/** A word, or any other character. */
const TOKEN = /[A-Za-z0-9]+|[^A-Za-z0-9]/g
const WORD = /^[A-Za-z0-9]/
/** Of a name with more, only the start is replaced. */
const TOKENS_MAX = 31

/** Of all names together: about 100 MB. The names of ten thousand members take a tenth. */
const BRANCHES_MAX = 500_000

type Branch = { name?: string; next?: Map<string, Branch> }

export class NameFinder {
  readonly #root: Branch = {}
  #branches = 0

  /** @throws {RangeError} if there are too many */
  add(name: string): void {
    let branch = this.#root
    for (const [token] of name.matchAll(TOKEN).take(TOKENS_MAX)) {
      if (!branch.next?.has(token) && ++this.#branches > BRANCHES_MAX) throw new RangeError('there are too many names')
      const next = branch.next?.get(token) ?? {}
      branch.next ??= new Map()
      branch.next.set(token, next)
      branch = next
    }
    branch.name = name
  }

  /** Replaces the names that no letter or digit adjoins, the longest first. */
  replace(text: string, shown: (name: string) => string): string {
    const tokens: string[] = text.match(TOKEN) ?? []
    const isWord = tokens.map((token) => WORD.test(token))
    for (let start = 0; start < tokens.length; start++) {
      if (isWord[start - 1]) continue
      let found: { name: string; end: number } | undefined
      let branch: Branch | undefined = this.#root
      for (let end = start; branch !== undefined; branch = branch.next?.get(tokens[end++] ?? ''))
        if (branch.name !== undefined && !isWord[end]) found = { name: branch.name, end }
      if (found === undefined) continue
      tokens.fill('', start, found.end)[start] = shown(found.name)
      start = found.end - 1
    }
    return tokens.join('')
  }
}
