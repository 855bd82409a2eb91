/** What differs between two versions of a tree, found without looking at the pages that both share. */
import type { Entry } from '../../../../../protocols/artifact/entry.ts'
import { parentOf } from '../../../../../protocols/artifact/outline.ts'
import type { Pages } from '../../../../../protocols/artifact/tree.ts'
import { firstIndex } from '../../../../../protocols/first-index.ts'
import { idOf } from './receipts.ts'

/** `entries` are the new and changed ones, and the directories above any change, in order. */
export function changedEntries(before: Pages<Entry[]>, after: Pages<Entry[]>): { entries: Entry[]; removed: string[] } {
  const onlyIn = (pages: Pages<Entry[]>, others: Pages<Entry[]>) =>
    [...pages].flatMap(([digest, { kept }]) => (others.has(digest) ? [] : kept))
  const earlier = new Map(onlyIn(before, after).map((one) => [one.path, one]))
  const changed = new Map<string, Entry>()
  for (const entry of onlyIn(after, before)) {
    const old = earlier.get(entry.path)
    earlier.delete(entry.path)
    if (old === undefined || !isSame(old, entry)) changed.set(entry.path, entry)
  }
  const pages = [...after.values()]
  const removed = [...earlier.keys()]
  for (const path of new Set([...changed.keys(), ...removed].map(parentOf)))
    for (let above = path; !changed.has(above); above = parentOf(above)) {
      const { kept = [] } = pages[firstIndex(pages, ({ outline }) => outline.last >= above)] ?? {}
      const entry = kept[firstIndex(kept, (one) => one.path >= above)]
      if (entry?.path === above) changed.set(above, entry)
      else if (above === '') break
    }
  return { entries: [...changed.values()].sort((a, b) => (a.path < b.path ? -1 : 1)), removed }
}

function isSame(a: Entry, b: Entry): boolean {
  const modeOf = (one: Entry) => (one.type === 'link' ? 0 : one.mode)
  return a.mtimeMs === b.mtimeMs && modeOf(a) === modeOf(b) && idOf(a) === idOf(b)
}
