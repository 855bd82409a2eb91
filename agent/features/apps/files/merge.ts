/** Moves files that have arrived whole to their places, so that a copy which breaks off leaves the old ones as they were. */
import { lstatSync, readdirSync, renameSync, type Stats } from 'node:fs'
import { join } from 'node:path'

/** Follows no link. `onDirectory` gets each directory that was there already, with the attributes of the new one. */
export function mergeInto(from: string, to: string, onDirectory?: (path: string, next: Stats) => void): void {
  for (const name of readdirSync(from)) {
    const [source, target] = [join(from, name), join(to, name)]
    const next = lstatSync(source)
    if (next.isDirectory() && lstatSync(target, { throwIfNoEntry: false })?.isDirectory()) {
      mergeInto(source, target, onDirectory)
      onDirectory?.(target, next)
    } else renameSync(source, target)
  }
}
