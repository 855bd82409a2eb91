/**
 * Finds the images that a Containerfile names, so that the agent can fetch them, and refuses what would reach beyond them.
 *
 * Podman gets the file as it was read here, one instruction per line and without comments, so it cannot split the lines differently.
 *
 * Known gap: a FROM with variables may reach any image in Podman's store, and a caller of the API can skip this check.
 */

import { posix } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { encodingFault } from '../../../base/user-text.ts'
import { copiesOf, DOCUMENTS, type Document, documentsOf, runOf } from './documents.ts'
import { confineMount, LOCK_MOUNT, type Mount, STAMP_ARGS, stampMount } from './mounts.ts'

/** Podman 4.3 silently ignores a longer line, and all that follows it. */
const LINE_BYTES_MAX = 65_000
/** Go and JavaScript disagree about other blanks, so those may appear only within the arguments. */
const INSTRUCTION = /^([a-z]+)((?:[ \t]+--[^ \t]*)*)(?:[ \t]+(?![\s\u0085]|--)(.*))?$/is
const BASE = /^([!-~]+)(?:[ \t]+AS[ \t]+([!-~]+))?$/i
/** Not a stage's number, nor the start of an image's id. */
const STAGE = /^(?!\d[\da-f]*$)\w[\w.-]*$/i
const SOURCE = /(?:--|,|--mount=)from=([^\s,]+)/gi
const VARIABLE = /\$(?:(\w+)|\{(\w+)(?::?([-+])([^}]{0,1024}))?\})/g
/** Printable ASCII, without escapes, nested quotes or a quotation that goes on in the next word. */
const PLAIN_FLAG = /^(?=[!-~]+$)--[a-z-]+(?:=(?:[^"'\\]|"[^"'\\]*"|'[^"'\\]*')*)?$/
/** Podman 4.3 knows none of these. The first only tunes BuildKit's cache, and the others are defaults. */
const IDLE_FLAG = /^--(?:link(?:=\w+)?|network=default|security=sandbox)$/
const ODD_BLANK = /[^\S \t]|\u0085/

export type Confined = {
  /** The paths that steps bind from the context; '' is all of it. The sender must make sure that none is a link or lies behind one. */
  bound: string[]
  /** The files of the context DOCUMENTS, by their paths. */
  documents: Map<string, string>
  /** The file for Podman. `digestOf` stands for the contents of a bound path. */
  write: (digestOf: (path: string) => string) => string
}
/** `labels` are added to the stage `target`, or else to the last. */
export type Additions = { target?: string | undefined; labels?: Readonly<Record<string, string>> | undefined }
/** `keyword` is in upper case, and empty if the line is malformed. */
type Instruction = { line: string; keyword: string; flags: string[]; rest: string; documents: Document[] }
type Step = Instruction & { mounts: Mount[] }
/** `directory` is undefined unless the file spells it out. */
type Stage = { name: string | undefined; directory: string | undefined }

/** @throws {AgentError} `usage` if a step could read or write outside the context, the stages and the images that `basesOf` finds */
export function confine(containerfile: string, additions: Additions = {}): Confined {
  const [directive] = /^[ \t]*#[ \t]*escape[ \t]*=[ \t]*[^\s\\]/im.exec(containerfile) ?? []
  if (directive !== undefined) throw refused(directive, 'Use \\ to continue a line.')
  const stages: Stage[] = []
  const steps: Step[] = []
  const documents = new Map<string, string>()
  for (const instruction of instructionsOf(containerfile)) {
    const { line, keyword, rest } = instruction
    if (keyword === '' || line.endsWith('\\')) throw malformed(line)
    if (keyword === 'ONBUILD') throw refused(line, 'Put that step into the Containerfile that needs it.')
    const fault = instruction.flags.map(flagFault).find(Boolean)
    if (fault !== undefined) throw refused(line, fault)
    const flags = instruction.flags.map(unquote).filter((flag) => !IDLE_FLAG.test(flag))
    for (const source of sourcesOf(flags)) expectEarlier(source, stages, stages.length - 1, line)
    const stage = stages.at(-1)
    if (keyword === 'FROM') stages.push(stageOf(instruction, stages))
    if (keyword === 'WORKDIR' && stage !== undefined) stage.directory = directoryOf(unquote(rest), stage.directory)
    const mounts = flags
      .filter(isMount)
      .map((flag) => confineMount(flag, stage?.directory, (next) => refused(line, next)))
    const step = { ...instruction, flags: flags.filter((flag) => !isMount(flag)), mounts }
    steps.push(...stampsOf(flags, stages), ...withoutDocuments(step, documents))
  }
  const bound = new Set(steps.flatMap(({ mounts }) => mounts.flatMap((one) => one.bound ?? [])))
  // Podman 4.3 lets a step write to the context itself, so it could put a link on another mount's path.
  for (const { line, mounts } of steps)
    for (const { bound: path, isWritable } of mounts)
      if (isWritable && path !== undefined && [...bound].some((other) => other !== path && isWithin(other, path)))
        throw refused(line, 'Leave out rw, since another mount binds a part of the same files.')
  return {
    bound: [...bound],
    documents,
    write: (digestOf) =>
      withStageEnds(steps, additions)
        .map((step) => textOf(step, digestOf))
        .join(''),
  }
}

/** Both are paths in the context. */
export function isWithin(path: string, directory: string): boolean {
  return directory === '' || `${path}/`.startsWith(`${directory}/`)
}

/** Adds the files that the steps copy to `files`. */
function withoutDocuments(step: Step, files: Map<string, string>): Step[] {
  const { keyword, flags, rest, documents } = step
  if (keyword === 'RUN') return [{ ...step, rest: runOf(rest, documents), documents: [] }]
  const copies = documents.length === 0 ? undefined : copiesOf(rest, documents)
  if (copies === undefined) {
    expectInert(documents.flatMap(({ lines }) => lines))
    return [step]
  }
  for (const { path, content } of copies.files) files.set(path, content)
  const copy = { ...step, keyword: 'COPY', flags: [...flags, `--from=${DOCUMENTS}`], documents: [] }
  return [
    ...copies.ofOthers.map((one) => ({ ...step, rest: one, documents: [] })),
    ...copies.ofDocuments.map((one) => ({ ...copy, rest: one })),
  ]
}

function textOf({ line, keyword, flags, mounts, rest, documents }: Step, digestOf: (path: string) => string): string {
  const words = [
    keyword,
    ...flags,
    ...mounts.flatMap(({ flag, bound }) => (bound === undefined ? flag : [flag, stampMount(digestOf(bound))])),
    ...(mounts.some((one) => one.isLocked) ? [LOCK_MOUNT] : []),
    rest,
  ]
  const text = words.join(' ')
  if (Buffer.byteLength(text) > LINE_BYTES_MAX)
    throw new AgentError('usage', `this instruction is too long for Podman: ${JSON.stringify(line.slice(0, 200))}`, {
      next: 'Move its text into a file of its own.',
    })
  return `${[text, ...documents.flatMap(({ lines }) => lines)].join('\n')}\n`
}

/** Declares the arguments that make a step depend on the stages and images that it mounts. */
function stampsOf(flags: string[], stages: Stage[]): Step[] {
  const isStage = (source: string) => /^\d+$/.test(source) || stages.some(({ name }) => name === source)
  const names = sourcesOf(flags.filter(isMount)).map((source) => STAMP_ARGS[isStage(source) ? 'stage' : 'image'])
  return [...new Set(names)].map((name) => stepOf(`ARG ${name}`))
}

/**
 * Ends the stage that is built with the labels. If a stage is mounted, the others end with a step that changes no files: Podman 4.3 mounts a stage
 * without its last step if that comes from the cache.
 */
function withStageEnds(steps: Step[], { target, labels = {} }: Additions): Step[] {
  const parts: Step[][] = [[]]
  for (const step of steps) {
    if (step.keyword === 'FROM') parts.push([])
    parts.at(-1)?.push(step)
  }
  const isMounted = steps.some(({ rest }) => rest === STAMP_ARGS.stage)
  const isTarget = ([from]: Step[]) => BASE.exec(from?.rest ?? '')?.[2]?.toLowerCase() === target?.toLowerCase()
  const built = (target === undefined ? undefined : parts.findLast(isTarget)) ?? parts.at(-1)
  return parts.flatMap((part) => [
    ...part,
    ...(part === built ? Object.entries(labels).map(labelStep) : []),
    ...(isMounted && part !== parts[0] && part !== parts.at(-1) ? [stepOf(`ARG ${STAMP_ARGS.end}`)] : []),
  ])
}

function labelStep(pair: [string, string]): Step {
  const line = `LABEL ${pair.map((text) => `"${text.replace(/["\\$]/g, '\\$&')}"`).join('=')}`
  if (/[\r\n]/.test(line)) throw new AgentError('usage', `the label ${JSON.stringify(pair[0])} has a line break`)
  return stepOf(line)
}

function stepOf(line: string): Step {
  const instruction = parse(line)
  return { ...instruction, mounts: [] }
}

function stageOf({ line, rest }: Instruction, stages: Stage[]): Stage {
  const [, written, name] = BASE.exec(rest) ?? []
  if (written === undefined) throw refused(line, 'Write it as FROM IMAGE, or FROM IMAGE AS NAME.')
  if (name !== undefined && !STAGE.test(name)) throw refused(line, 'Name the stage with a plain word.')
  const base = unquote(written)
  expectEarlier(base, stages, /^\d+$/.test(base) ? 0 : stages.length, line)
  const parent = stages.findLast((one) => one.name === base)
  return { name, directory: parent?.directory }
}

/** If `name` looks like a stage, it must be among the first `count`. Otherwise Podman would look for an image of that name or id in its store. */
function expectEarlier(name: string, stages: Stage[], count: number, line: string): void {
  const isStray = /^\d+$/.test(name)
    ? Number(name) >= count
    : !stages.slice(0, count).some((one) => one.name === name) &&
      stages.some((one) => one.name?.toLowerCase() === name.toLowerCase())
  if (isStray) throw refused(line, 'Name an earlier stage exactly as its FROM line does.')
}

function directoryOf(path: string, current: string | undefined): string | undefined {
  if (!/^[\w./@+~-]+$/.test(path)) return undefined
  return path.startsWith('/') ? path : current && posix.join(current, path)
}

/** An older Podman knows no here-documents, and takes their lines for instructions. */
function expectInert(document: string[]): void {
  let joined = ''
  for (const raw of document.toReversed()) {
    if (/^[ \t]*(?:#|$)/.test(raw)) continue
    const text = raw.trimEnd()
    joined = text.endsWith('\\') ? text.slice(0, -1) + joined : text
    const { line, keyword, flags, rest } = parse(joined.trim())
    const hasSource = flags.some((flag) => flagFault(flag) !== undefined || /^--(?:from|mount)/.test(flag))
    // Go reads İ as i.
    if (
      ODD_BLANK.test(raw) ||
      hasSource ||
      /^ONBU\SLD\s/i.test(line) ||
      (keyword === 'FROM' && /^\S+(?:\s+AS\s.*)?$/i.test(rest))
    )
      throw refused(line, 'Podman may take this text for an instruction. Move it into a file of its own.')
  }
}

/** What to do instead; undefined for a mount or a harmless flag. */
function flagFault(written: string): string | undefined {
  if (!PLAIN_FLAG.test(written)) return 'Write its flags without spaces or backslashes.'
  const flag = unquote(written)
  if (flag.startsWith('--from') && !/^--from=[\w./:@-]+$/.test(flag))
    return 'Give --from a plain name. For a variable, add a stage: FROM $IMAGE AS name.'
  if (/^--(?:network|security|device)/.test(flag) && !/^--(?:network=(?:none|default)|security=sandbox)$/.test(flag))
    return `Leave out ${flag}: a step gets no more of the machine than an app does.`
  return undefined
}

function isMount(flag: string): boolean {
  return flag.startsWith('--mount')
}

function sourcesOf(flags: string[]): string[] {
  return [...unquote(flags.join(' ')).matchAll(SOURCE)].map(([, source = '']) => source)
}

function unquote(text: string): string {
  return text.replace(/["']/g, '')
}

function malformed(line: string): AgentError {
  const fault = encodingFault(line) ?? `is not an instruction: ${JSON.stringify(line.slice(0, 200))}`
  return new AgentError('usage', `a line of the Containerfile ${fault}`, {
    next: 'Start each line with an instruction, and put only spaces or tabs around its flags.',
  })
}

function refused(line: string, next: string): AgentError {
  const shown = JSON.stringify(line.slice(0, 200))
  return new AgentError('usage', `this line of the Containerfile could reach outside the build: ${shown}`, { next })
}

/** Each as the file writes it, and with `args` and the file's own defaults filled in. */
export function basesOf(containerfile: string, args: Readonly<Record<string, string>>): Record<string, string> {
  const expand = expansionIn(containerfile, args)
  const stages = new Set(['scratch'])
  const bases = new Map<string, string>()
  const add = (written: string) => {
    const name = expand(written)
    if (!stages.has(name.toLowerCase()) && !/^\d*$/.test(name)) bases.set(written, name)
  }
  for (const { keyword, flags, rest } of instructionsOf(containerfile)) {
    if (keyword === 'FROM') {
      const [, base = '', stage] = BASE.exec(rest) ?? []
      add(base)
      if (stage !== undefined) stages.add(stage.toLowerCase())
    } else for (const source of sourcesOf(flags)) add(source)
  }
  return Object.fromEntries(bases)
}

/** Returns a function that gives the base of a FROM line of this file, and its stage's name in lower case. */
export function originOf(containerfile: string, args: Readonly<Record<string, string>>) {
  const expand = expansionIn(containerfile, args)
  return (line: string) => {
    const { keyword, rest } = parse(line)
    const [, base = '', name] = (keyword === 'FROM' && BASE.exec(rest)) || []
    return { base: expand(base), name: name?.toLowerCase() }
  }
}

/** Returns a function that fills in the arguments that are declared before the first stage. */
function expansionIn(containerfile: string, args: Readonly<Record<string, string>>): (text: string) => string {
  const values = new Map<string, string>()
  const expand = (text: string) =>
    unquote(text).replace(VARIABLE, (_, bare?: string, braced?: string, sign?: string, word?: string) => {
      const value = values.get(bare ?? braced ?? '') ?? ''
      return (sign === '+' ? value && word : value || word) ?? ''
    })
  for (const { keyword, rest } of instructionsOf(containerfile)) {
    if (keyword !== 'ARG') break
    for (const [, name = '', value = ''] of rest.matchAll(/(\w+)(?:=("[^"]*"|\S*))?/g))
      values.set(name, Object.hasOwn(args, name) ? (args[name] ?? '') : expand(value))
  }
  return expand
}

/** Joins continued lines, and skips comments. */
function* instructionsOf(text: string): Generator<Instruction> {
  // Where lines end in LF, a lone CR belongs to its command, as in a sed script.
  const lines = text.split(text.includes('\n') ? /\r?\n/ : '\r')
  let joined = ''
  for (let at = 0; at < lines.length;) {
    const line = lines[at++]?.trimEnd() ?? ''
    if (/^\s*(?:#|$)/.test(line)) continue
    if (line.endsWith('\\')) {
      joined += line.slice(0, -1)
      continue
    }
    const instruction = parse((joined + line).trim())
    joined = ''
    if (/^(?:RUN|COPY|ADD)$/.test(instruction.keyword)) instruction.documents = documentsOf(instruction.rest, lines, at)
    for (const document of instruction.documents) at += document.lines.length
    yield instruction
  }
  if (joined.trim() !== '') yield parse(joined.trim())
}

/** Only the flags of the instructions that can name a source are set apart. */
function parse(line: string): Instruction {
  const [, word = '', words = '', rest = ''] = INSTRUCTION.exec(line) ?? []
  const keyword = word.toUpperCase()
  return /^(?:RUN|COPY|ADD|FROM)$/.test(keyword)
    ? { line, keyword, flags: words.match(/[^ \t]+/g) ?? [], rest, documents: [] }
    : { line, keyword, flags: [], rest: line.slice(word.length).trimStart(), documents: [] }
}
