/** Finds the images that a Containerfile names, so that the agent can fetch them, and refuses what would reach beyond them. Podman interprets the rest. */
import { AgentError } from '../error.ts'

const HEREDOC = /(?<!<)<<-?(["']?)([A-Za-z_]\w*)\1(?=\s|$)/g
const FROM = /^FROM\s+(?:--\S+\s+)*(\S+)(?:\s+AS\s+(\S+))?/i
const SOURCE = /(?:--|,|--mount=)from=([^\s,]+)/gi
const VARIABLE = /\$(?:(\w+)|\{(\w+)(?::?([-+])([^}]{0,1024}))?\})/g
const FLAGS = /^(?:RUN|COPY|ADD|FROM)((?:\s+--\S*)+)/i
/** Printable ASCII, without escapes or a quotation that goes on in the next word. */
const PLAIN_FLAG = /^(?=[!-~]+$)--[a-z-]+(?:=(?:[^"'\\]|"[^"'\\]*")*)?$/
const WHOLE_FROM = /^FROM\s+(?:--\S+\s+)*\S+(?:\s+AS\s.*)?$/i
/** Go reads İ as i. */
const ONBUILD = /^ONBU\SLD\s/i
/** Podman would split the lines differently. */
const ODD_SYNTAX = /^\s*#\s*escape\s*=\s*[^\s\\]|^(?![ \t]*#).*(?:[^\S \t\r]|\u0085|\r.)/is
/** Podman joins `id` and `source` to paths of the machine, and follows links in them. */
const MOUNT_OPTION =
  /^(?:type=(?:bind|cache|tmpfs|secret|ssh)|(?:target|dst|destination|from)=[\w./:@+~-]+|id=\w[\w.-]*|(?:source|src)=[./]|(?:sharing|mode|uid|gid|size)=\w+|(?:ro|rw|readonly|readwrite|required)(?:=\w+)?|[zZ])$/

/** @throws {AgentError} `usage` if a step could read or write outside the context, the stages and the images that `basesOf` finds */
export function expectConfined(containerfile: string): void {
  const lines = containerfile.replace(/^\uFEFF/, '').split('\n')
  for (const line of lines)
    if (ODD_SYNTAX.test(line)) throw refused(line, 'Use only spaces and tabs as blanks, and \\ to continue a line.')
  const instructions = [...instructionsOf(containerfile)]
  const stages: (string | undefined)[] = []
  for (const line of instructions) {
    if (ONBUILD.test(line)) throw refused(line, 'Put that step into the Containerfile that needs it.')
    const [, base, stage] = FROM.exec(line) ?? []
    const flags = flagsOf(line)
    const fault = flags.map(flagFault).find(Boolean)
    if (fault !== undefined) throw refused(line, fault)
    const sources = [...flags.join(' ').matchAll(SOURCE)].map(([, source = '']) => source)
    // Podman would look for an image of that name or id in its store.
    const isStray = (name: string) =>
      /^\d+$/.test(name)
        ? base !== undefined || Number(name) >= stages.length - 1
        : !stages.includes(name) && stages.some((one) => one?.toLowerCase() === name.toLowerCase())
    if ([...sources, ...(base ? [base] : [])].some((name) => isStray(name.replace(/["']/g, ''))))
      throw refused(line, 'Name an earlier stage exactly as its FROM line does.')
    if (stage !== undefined && !/^[a-z][\w.-]*$/i.test(stage)) throw refused(line, 'Name the stage with a plain word.')
    if (base !== undefined) stages.push(stage)
  }
  // An older Podman knows no here-documents, and takes their lines for instructions.
  const left = Map.groupBy(instructions, (one) => one)
  let joined = ''
  for (const raw of lines.toReversed()) {
    const text = raw.trimEnd()
    if (/^\s*(?:#|$)/.test(text)) continue
    joined = text.endsWith('\\') ? text.slice(0, -1) + joined : text
    const line = joined.trim()
    if (left.get(line)?.pop() !== undefined) continue
    const hasSource = flagsOf(line).some(
      (flag) => !PLAIN_FLAG.test(flag) || /^--(?:from|mount)/.test(flag) || isWider(flag),
    )
    if (hasSource || ONBUILD.test(line) || WHOLE_FROM.test(line))
      throw refused(line, 'Podman may take this text for an instruction. Move it into a file of its own.')
  }
}

function flagsOf(instruction: string): string[] {
  return FLAGS.exec(instruction)?.[1]?.trim().split(/\s+/) ?? []
}

/** What to do instead; undefined for a harmless flag. */
function flagFault(flag: string): string | undefined {
  if (!PLAIN_FLAG.test(flag)) return 'Write its flags without spaces, single quotes or backslashes.'
  if (flag.startsWith('--from') && !/^--from=[\w./:@-]+$/.test(flag))
    return 'Give --from a plain name. For a variable, add a stage: FROM $IMAGE AS name.'
  if (isWider(flag)) return `Leave out ${flag}: a step gets no more of the machine than an app does.`
  if (!flag.startsWith('--mount')) return undefined
  const options = flag.replace(/^--mount=/, '').split(',')
  const odd = options.find((one) => !MOUNT_OPTION.test(one) || one.includes('..'))
  if (odd !== undefined)
    return `Leave out ${odd}. A mount takes no variables, an id is one word, and only a whole context or stage can be bound: COPY a part.`
  if (options.includes('type=cache') && !options.some((one) => one.startsWith('id=')))
    return 'Name the cache with one word, as in --mount=type=cache,id=npm,target=/root/.npm.'
  return undefined
}

function isWider(flag: string): boolean {
  return /^--(?:network|security|device)/.test(flag) && !/^--(?:network=(?:none|default)|security=sandbox)$/.test(flag)
}

function refused(line: string, next: string): AgentError {
  const shown = JSON.stringify(line.slice(0, 200))
  return new AgentError('usage', `this line of the Containerfile could reach outside the build: ${shown}`, { next })
}

/** Each as the file writes it, and with `args` and the file's own defaults filled in. */
export function basesOf(containerfile: string, args: Readonly<Record<string, string>>): Record<string, string> {
  const values = new Map<string, string>()
  const expand = (text: string) =>
    text.replace(/["']/g, '').replace(VARIABLE, (_, bare?: string, braced?: string, sign?: string, word?: string) => {
      const value = values.get(bare ?? braced ?? '') ?? ''
      return (sign === '+' ? value && word : value || word) ?? ''
    })
  const stages = new Set(['scratch'])
  const bases = new Map<string, string>()
  const add = (written: string) => {
    const name = expand(written)
    if (!stages.has(name.toLowerCase()) && !/^\d*$/.test(name)) bases.set(written, name)
  }
  let hasStage = false
  for (const line of instructionsOf(containerfile)) {
    const [, base, stage] = FROM.exec(line) ?? []
    if (base !== undefined) {
      hasStage = true
      add(base)
      if (stage !== undefined) stages.add(stage.toLowerCase())
    } else if (!hasStage && /^ARG\s/i.test(line)) {
      for (const [, name = '', value = ''] of line.slice(3).matchAll(/(\w+)(?:=("[^"]*"|\S*))?/g))
        values.set(name, Object.hasOwn(args, name) ? (args[name] ?? '') : expand(value))
    } else {
      const [flags = ''] = /^(?:COPY|RUN)(?:\s+--\S+)+/i.exec(line) ?? []
      for (const [, source = ''] of flags.matchAll(SOURCE)) add(source)
    }
  }
  return Object.fromEntries(bases)
}

/** Joins continued lines, and skips comments and here-documents. */
function* instructionsOf(text: string): Generator<string> {
  let joined = ''
  let ends: string[] = []
  for (const raw of text.replace(/^\uFEFF/, '').split('\n')) {
    const line = raw.trim()
    if (ends.length > 0) ends = line === ends[0] ? ends.slice(1) : ends
    else if (line.startsWith('#') || line === '') continue
    else if (line.endsWith('\\')) joined += raw.trimEnd().slice(0, -1)
    else {
      const instruction = (joined + raw).trim()
      joined = ''
      if (/^(?:RUN|COPY|ADD)\s/i.test(instruction)) ends = [...instruction.matchAll(HEREDOC)].map((one) => one[2] ?? '')
      yield instruction
    }
  }
}
