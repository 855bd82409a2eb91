/**
 * Compares the desired files with those on the machine, giving a plan that can be shown and then applied step by step. Each change is recorded in the
 * manifest first, so an interrupted installation can be completed or undone.
 *
 * A file that the installer did not create is a conflict, unless `force` is set, which saves a copy. An installed file that was edited later is left
 * alone.
 */

import { mkdirSync, unlinkSync } from 'node:fs'
import { dirname } from 'node:path'
import { AgentError } from '../../base/error.ts'
import { MARKED_FILES } from '../systemd/client-marks.ts'
import { linesInBlock, withBlock, withoutBlock } from './block.ts'
import type { Before, FileEntry, Manifest, Part } from './manifest.ts'
import { copyProgram, isWhole, type Program } from './program.ts'
import { hashOf, type Root } from './root.ts'

/** Hashes remembered per file: one for each version installed since the last uninstall. */
const HASHES_MAX = 8
/** Where npm's `agent` leads. With the prefix /usr/local, that link is in the launcher's place. */
const NPM_LINK_TARGET = '../lib/node_modules/undernet/dist/main.js'

export type Wanted =
  /** `isYours` marks a file that the user is meant to edit. An existing one is left alone. */
  | { kind: 'file'; part: Part; path: string; text: string; mode: number; isYours?: boolean }
  | { kind: 'block'; part: Part; path: string; lines: readonly string[] }
  | { kind: 'link'; part: Part; path: string; target: string }
  | { kind: 'tree'; part: Part; path: string; program: Program }

export type Step = {
  wanted: Wanted
  action: 'create' | 'replace' | 'edit' | 'same' | 'keep'
  /** Shown to the user, for example to explain why nothing is done. */
  note?: string
  /** File contents. */
  before?: string
  after?: string
}

/** Plans a step for each file without changing anything. @throws {AgentError} `taken`, listing all conflicts */
export function planChanges(wanted: readonly Wanted[], root: Root, manifest: Manifest, force = false): Step[] {
  const conflicts: string[] = []
  const steps = wanted.map((one): Step => {
    const step = planOne(one, root, manifest, force)
    if (step !== undefined) return step
    const isLink = root.stat(one.path)?.isSymbolicLink() === true
    conflicts.push(`${root.at(one.path)}${isLink ? ' (a link, which even --force leaves alone)' : ''}`)
    return { wanted: one, action: 'keep' }
  })
  if (conflicts.length === 0) return steps
  throw new AgentError(
    'taken',
    `these paths exist and were not created by \`agent install\`:\n${conflicts.join('\n')}`,
    {
      next: 'Move them away, or use --force, which saves copies that `agent uninstall` restores.',
    },
  )
}

/** Skips what the user has removed, and blocks that the user has edited. For parts that were not explicitly requested again. */
export function withoutTakenOut(steps: readonly Step[], manifest: Manifest): Step[] {
  return steps.map((step) => {
    const { wanted, action, before = '' } = step
    if (manifest.get(wanted.path) === undefined) return step
    if (action === 'same' || action === 'keep') return step
    if (action === 'create' || (wanted.kind === 'block' && withoutBlock(before) === undefined))
      return { wanted, action: 'keep', note: `removed manually; --${wanted.part} adds it again` }
    if (wanted.kind !== 'block' || isOurBlock(wanted.path, before, manifest)) return step
    return { wanted, action: 'keep', note: `modified since installation; --${wanted.part} replaces the undernet block` }
  })
}

/** The manifest has hashes of whole files only, so the block is also tried in the file as it was before. */
function isOurBlock(path: string, text: string, manifest: Manifest): boolean {
  const known = manifest.file(path)
  const original = known?.before ? manifest.kept(known.before.hash).toString('latin1') : ''
  const versions = [text, withBlock(original, linesInBlock(text) ?? [])]
  return versions.some((version) => known?.ours.includes(hashOf(Buffer.from(version, 'latin1'))))
}

/** Whether it is another program's file that a user controls. */
export function isOthers({ part, path }: { part: Part; path: string }, root: Root): boolean {
  return Object.hasOwn(MARKED_FILES, part) && root.isExposed(path)
}

/** Undefined on a conflict. */
function planOne(wanted: Wanted, root: Root, manifest: Manifest, force: boolean): Step | undefined {
  if (isOthers(wanted, root))
    return {
      wanted,
      action: 'keep',
      note: 'not edited, since another user can change it: give it and its directory to root',
    }
  switch (wanted.kind) {
    case 'file':
      return planFile(wanted, root, manifest, force)
    case 'block':
      return planBlock(wanted, root)
    case 'link': {
      const there = root.stat(wanted.path)
      if (there === undefined) return { wanted, action: 'create' }
      const target = root.linkTarget(wanted.path)
      if (target === wanted.target) return { wanted, action: 'same' }
      return manifest.get(wanted.path)?.kind === 'link' && target !== undefined
        ? { wanted, action: 'replace' }
        : undefined
    }
    case 'tree': {
      if (root.stat(wanted.path) === undefined) return { wanted, action: 'create' }
      if (isWhole(wanted.program, root, wanted.path)) return { wanted, action: 'same' }
      return manifest.get(wanted.path)?.kind === 'tree' ? { wanted, action: 'replace' } : undefined
    }
  }
}

function planFile(
  wanted: Extract<Wanted, { kind: 'file' }>,
  root: Root,
  manifest: Manifest,
  force: boolean,
): Step | undefined {
  if (root.linkTarget(wanted.path) === NPM_LINK_TARGET)
    return { wanted, action: 'replace', after: wanted.text, note: 'in place of npm’s link' }
  // Do not overwrite the target of a symlink.
  if (root.stat(wanted.path)?.isSymbolicLink() && !wanted.isYours) return undefined
  const there = root.read(wanted.path)
  const after = wanted.text
  if (there === undefined) return { wanted, action: 'create', after }
  if (there.equals(Buffer.from(after))) return { wanted, action: 'same' }
  const before = there.toString('utf8')
  const known = manifest.file(wanted.path)
  const hash = hashOf(there)
  // The second case is a file that was backed up just before an installation was interrupted.
  if (known?.ours.includes(hash) || known?.before?.hash === hash) return { wanted, action: 'replace', before, after }
  if (wanted.isYours) return { wanted, action: 'keep', note: 'your version is kept' }
  if (known !== undefined)
    return {
      wanted,
      action: 'keep',
      note: `modified since installation; to have it recreated, remove it and run: sudo agent install${wanted.part === 'agent' ? '' : ` --${wanted.part}`}`,
    }
  return force ? { wanted, action: 'replace', before, after, note: 'a copy is kept' } : undefined
}

function planBlock(wanted: Extract<Wanted, { kind: 'block' }>, root: Root): Step {
  const there = root.read(wanted.path)
  if (there === undefined) return { wanted, action: 'create', after: withBlock('', wanted.lines) }
  const before = there.toString('latin1')
  const others = new Set((withoutBlock(before) ?? before).split('\n').map((line) => line.trim()))
  const settings = wanted.lines.filter((line) => !line.startsWith('#'))
  if (withoutBlock(before) === undefined && settings.every((line) => others.has(line.trim())))
    return { wanted, action: 'keep', note: 'you already added these lines' }
  // Convert the new lines to the same latin1 view as the rest of the file.
  const after = withBlock(
    before,
    wanted.lines.map((line) => Buffer.from(line).toString('latin1')),
  )
  return after === before ? { wanted, action: 'same' } : { wanted, action: 'edit', before, after }
}

/** Applies one step, which may be a no-op. */
export function applyChange({ wanted, action, after }: Step, root: Root, manifest: Manifest): void {
  if (action === 'same') adopt(wanted, root, manifest)
  if (action === 'same' || action === 'keep') return
  const { path, part } = wanted
  makeDirectories(dirname(path), part, root, manifest)
  switch (wanted.kind) {
    case 'tree':
      manifest.record({ kind: 'tree', path, part })
      copyProgram(wanted.program, root, path)
      break
    case 'link':
      manifest.record({ kind: 'link', path, part, target: wanted.target })
      root.link(path, wanted.target)
      break
    case 'file':
    case 'block': {
      const isBlock = wanted.kind === 'block'
      const bytes = Buffer.from(after ?? '', isBlock ? 'latin1' : 'utf8')
      if (root.linkTarget(path) === NPM_LINK_TARGET) root.change(path, unlinkSync)
      const there = root.read(path)
      manifest.record(entryFor(wanted, there, bytes, root, manifest))
      const attributes =
        there === undefined || !isBlock ? { mode: isBlock ? 0o644 : wanted.mode } : root.attributes(path)
      root.write(path, bytes, attributes)
    }
  }
}

/** Records what is in place without an entry, as after /etc was restored from a backup. An uninstall would otherwise leave it active. */
function adopt(wanted: Wanted, root: Root, manifest: Manifest): void {
  const { kind, path, part } = wanted
  if (manifest.get(path) !== undefined || (kind === 'file' && wanted.isYours)) return
  if (kind === 'tree') manifest.record({ kind, path, part })
  else if (kind === 'link') manifest.record({ kind, path, part, target: wanted.target })
  else {
    const bytes = root.read(path) ?? Buffer.alloc(0)
    manifest.record(entryFor(wanted, kind === 'block' ? bytes : undefined, bytes, root, manifest))
  }
}

/** Keeps the original file as the one to restore, unless the file has been edited since. */
function entryFor(
  { kind, path, part }: Wanted,
  there: Buffer | undefined,
  bytes: Buffer,
  root: Root,
  manifest: Manifest,
): FileEntry {
  const known = manifest.file(path)
  const isOurs = there !== undefined && known?.ours.includes(hashOf(there)) === true
  const how = kind === 'block' ? 'block' : 'whole'
  if (known !== undefined && (isOurs || there === undefined)) {
    const ours = [...known.ours.filter((hash) => hash !== hashOf(bytes)), hashOf(bytes)].slice(-HASHES_MAX)
    return { kind: 'file', path, part, how, before: there === undefined ? null : known.before, ours }
  }
  // If the file already contains the block, save it without the block.
  const old =
    there && how === 'block'
      ? Buffer.from(withoutBlock(there.toString('latin1')) ?? there.toString('latin1'), 'latin1')
      : there
  const before: Before | null = old === undefined ? null : { hash: manifest.keep(old), ...root.attributes(path) }
  return { kind: 'file', path, part, how, before, ours: [hashOf(bytes)] }
}

/** Creates missing directories top down and records them, so that uninstalling removes the empty ones. */
function makeDirectories(path: string, part: Part, root: Root, manifest: Manifest): void {
  const missing: string[] = []
  for (let one = path; one !== '/' && root.stat(one) === undefined; one = dirname(one)) missing.unshift(one)
  for (const one of missing) {
    manifest.record({ kind: 'directory', path: one, part })
    root.change(one, (entry) => mkdirSync(entry, { mode: 0o755 }))
  }
  // The installing user's umask must not affect the result.
  for (const one of missing) root.makeReadable(one)
}

export function wholeFile(part: Part, path: string, lines: readonly string[], mode = 0o644): Wanted {
  return { kind: 'file', part, path, text: lines.map((line) => `${line}\n`).join(''), mode }
}
