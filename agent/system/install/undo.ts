/**
 * Undoes the changes in the manifest, newest first. Files edited since installation are kept and reported, and other programs' files lose only the
 * marked block. Every step can be interrupted and repeated. An edited mirror setting is kept under another name, which disables it.
 */

import { rmdirSync, rmSync } from 'node:fs'
import { MARKED_FILES } from '../systemd/client-marks.ts'
import { withoutBlock } from './block.ts'
import { isOthers } from './change.ts'
import type { Entry, FileEntry, Manifest, Part } from './manifest.ts'
import { hashOf, type Root } from './root.ts'

const LOOPBACK_PORT = /(127\.[\d.]+|localhost|\[::1\]):\d/

export const MODIFIED = 'modified since installation'

export type Undoing = {
  entry: Entry
  action: 'remove' | 'restore' | 'edit' | 'gone' | 'keep'
  note?: string
  before?: string
  after?: string
  /** Where the user's version is saved. */
  savedAs?: string
}

/** Plans how to undo each entry. The caller handles users and directories. */
export function planUndo(root: Root, manifest: Manifest, parts: readonly Part[], isPurge = false): Undoing[] {
  return manifest.entries
    .filter(({ part }) => parts.includes(part))
    .toReversed()
    .flatMap((entry): Undoing[] => {
      if (entry.kind === 'user' || entry.kind === 'directory') return []
      if (isOthers(entry, root))
        return [{ entry, action: 'keep', note: 'another user can change it: remove the undernet settings yourself' }]
      if (entry.kind === 'file') return [planFile(entry, root, manifest, isPurge)]
      const there = root.stat(entry.path)
      if (there === undefined) return [{ entry, action: 'gone' }]
      if (entry.kind === 'link' && root.linkTarget(entry.path) !== entry.target)
        return [{ entry, action: 'keep', note: 'it now points elsewhere' }]
      return [{ entry, action: 'remove' }]
    })
}

function planFile(entry: FileEntry, root: Root, manifest: Manifest, isPurge: boolean): Undoing {
  if (root.linkTarget(entry.path) === '/dev/null') return { entry, action: 'keep', note: 'it is masked' }
  const there = root.read(entry.path)
  if (there === undefined) return { entry, action: 'gone' }
  const hash = hashOf(there)
  const before = there.toString('latin1')
  const revert = (): Undoing =>
    entry.before === null
      ? { entry, action: 'remove' }
      : { entry, action: 'restore', before, after: manifest.kept(entry.before.hash).toString('latin1') }
  if (entry.ours.includes(hash)) return revert()
  // The file was never written, or has already been restored.
  if (hash === entry.before?.hash) return { entry, action: 'gone' }
  const rest = entry.how === 'block' ? withoutBlock(before) : undefined
  if (rest !== undefined)
    return rest === '' && entry.before === null
      ? { entry, action: 'remove' }
      : {
          entry,
          action: 'edit',
          before,
          after: rest,
          note: 'modified since installation: only the undernet block is removed',
        }
  // The program would go on trusting a port that any user can now take.
  if (Object.hasOwn(MARKED_FILES, entry.part) && entry.how === 'whole' && LOOPBACK_PORT.test(before)) {
    const savedAs = `${entry.path}.undernet-saved`
    return { ...revert(), savedAs, note: `your changes are saved in ${savedAs}` }
  }
  if (isPurge && entry.before === null && entry.part === 'agent') return { entry, action: 'remove', note: MODIFIED }
  return { entry, action: 'keep', note: MODIFIED }
}

/** Kept files stay in the manifest, so that a later purge can remove them. */
export function applyUndo({ entry, action, after, savedAs }: Undoing, root: Root, manifest: Manifest): void {
  const { path } = entry
  if (action === 'keep' && entry.kind === 'file') manifest.record({ ...entry, isLeft: true })
  if (action === 'keep') return
  if (savedAs !== undefined) root.write(savedAs, root.read(path) ?? Buffer.alloc(0), root.attributes(path))
  if (entry.kind === 'file') root.sweep(path)
  if (entry.kind === 'tree') rmSync(root.at(`${path}.new`), { recursive: true, force: true })
  if (action === 'remove') root.change(path, (one) => rmSync(one, { recursive: entry.kind === 'tree', force: true }))
  else if (action === 'restore' && entry.kind === 'file' && entry.before !== null)
    root.write(path, manifest.kept(entry.before.hash), entry.before)
  else if (action === 'edit') root.write(path, Buffer.from(after ?? '', 'latin1'), root.attributes(path))
  manifest.forget(path)
}

/** Removes the directories created for these parts, if they are empty. */
export function removeDirectories(root: Root, manifest: Manifest, parts: readonly Part[]): void {
  for (const { kind, path, part } of manifest.entries.toReversed()) {
    if (kind !== 'directory' || !parts.includes(part)) continue
    if (isRemoved(root, path)) manifest.forget(path)
  }
}

/** Removes the manifest's parent directories, once the manifest is gone. */
export function removeLastDirectories(root: Root, paths: readonly string[]): void {
  for (const path of paths) isRemoved(root, path)
}

function isRemoved(root: Root, path: string): boolean {
  try {
    root.change(path, rmdirSync)
    return true
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    if (code === 'ENOENT') return true
    // The last is for a link that a user has put on the way.
    if (['ENOTEMPTY', 'EEXIST', 'ENOTDIR', 'not-allowed'].includes(code ?? '')) return false
    throw error
  }
}

/** Whether the plan deals with a unit that this machine may be running. */
export function undoesUnit(plan: readonly Undoing[], root: Root, path: string): boolean {
  return root.isMachine && plan.some(({ entry, action }) => entry.path === path && action !== 'gone')
}
