/** Finds the images that a Containerfile names, so that the agent can fetch them. Podman interprets everything else. */

const HEREDOC = /(?<!<)<<-?(["']?)([A-Za-z_]\w*)\1(?=\s|$)/g
const FROM = /^FROM\s+(?:--\S+\s+)*(\S+)(?:\s+AS\s+(\S+))?/i
const SOURCE = /(?:--|,|--mount=)from=([^\s,]+)/gi
const VARIABLE = /\$(?:(\w+)|\{(\w+)(?::?([-+])([^}]{0,1024}))?\})/g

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
