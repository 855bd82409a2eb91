/**
 * `${VARIABLES}` and env files, as the Compose specification defines them ("Interpolation" and "Env_file format"). Node's own parser for env
 * files knows no variables and reports no lines.
 */
import { encodingFault, splitLines } from '../../../base/user-text.ts'
import type { Findings } from './findings.ts'

/** Linux's limit for one variable. It also stops `A=$A$A`, repeated. */
const TEXT_LENGTH_MAX = 128 * 1024
/** Of `${A:-${B:-c}}`. */
const DEPTH_MAX = 16
/** Of all values in one env file. */
const TOTAL_LENGTH_MAX = 1024 * 1024

const ESCAPES: Readonly<Record<string, string>> = {
  a: '\x07',
  b: '\b',
  f: '\f',
  n: '\n',
  r: '\r',
  t: '\t',
  v: '\v',
  $: '$$',
  '"': '"',
  '\\': '\\',
}

export type Lookup = (name: string) => string | undefined
export type Reporter = { refuse(message: string): void; note(message: string): void }

/** Replaces `$A`, `${A}`, `${A:-default}`, `${A:+other}`, `${A:?reason}`, the same without the colon, and `$$`. */
export function interpolate(text: string, lookup: Lookup, report: Reporter, depth = 0): string {
  let result = ''
  let at = 0
  const dollar = /\$(?:(\$)|([A-Za-z_]\w*)|\{)/g
  for (let found = dollar.exec(text); found !== null; found = dollar.exec(text)) {
    result += text.slice(at, found.index)
    const [, escaped, name] = found
    if (escaped !== undefined) result += '$'
    else if (name !== undefined) result += substitute(name, lookup, report, depth)
    else {
      const end = closingBrace(text, dollar.lastIndex)
      if (end === undefined || depth >= DEPTH_MAX) {
        report.refuse(end === undefined ? '`${` is not closed; write `$$` for a dollar sign' : 'is nested too deeply')
        return ''
      }
      result += substitute(text.slice(dollar.lastIndex, end), lookup, report, depth)
      dollar.lastIndex = end + 1
    }
    at = dollar.lastIndex
    if (result.length > TEXT_LENGTH_MAX) {
      report.refuse(`is longer than ${TEXT_LENGTH_MAX} characters once its variables are replaced`)
      return ''
    }
  }
  return result + text.slice(at)
}

/** In values, `lookup` comes before the file's earlier lines, and those before `earlier` files. A name without a value takes the value from `lookup`. */
export function parseEnvFile(
  file: string,
  text: string,
  lookup: Lookup,
  findings: Findings,
  earlier?: ReadonlyMap<string, string>,
): Map<string, string> {
  const values = new Map<string, string>()
  const lines = splitLines(text)
  let totalLength = 0
  for (let at = 0; at < lines.length; at++) {
    const line = lines[at]?.trimStart() ?? ''
    if (line === '' || line.startsWith('#')) continue
    const place = { file, line: at + 1 }
    const [, name = '', rest] = /^(?:export\s+)?([\p{L}\p{N}_.[\]-]+)\s*(?:[=:]\s*(.*))?$/su.exec(line) ?? []
    const report = {
      refuse: (message: string) => findings.refuse(place, name, message),
      note: (message: string) => findings.note(place, name, message),
    }
    const expand = (value: string) =>
      interpolate(value, (one) => lookup(one) ?? values.get(one) ?? earlier?.get(one), report)
    const quote = /^["']/.exec(rest ?? '')?.[0]
    let value: string | undefined
    const fault = encodingFault(rest?.replace(/ #.*/s, '') ?? line)
    if (fault !== undefined) report.refuse(fault)
    else if (name === '') report.refuse('expected NAME=VALUE')
    else if (rest === undefined) value = lookup(name)
    else if (quote === undefined) value = expand(rest.replace(/ #.*/s, '').trimEnd())
    else {
      const parts = [rest.slice(1)]
      while (closingQuote(parts.at(-1) ?? '', quote) === undefined && at + 1 < lines.length)
        parts.push(lines[++at] ?? '')
      const body = parts.join('\n')
      const end = closingQuote(body, quote)
      if (end === undefined) report.refuse(`the quote ${quote} is not closed`)
      else if (quote === "'") value = body.slice(0, end).replaceAll("\\'", "'")
      else value = expand(body.slice(0, end).replace(/\\(?:0([0-3][0-7]{2})|(.))/g, unescaped))
      // What follows the quote counts as a line of its own.
      if (end !== undefined) lines[at--] = body.slice(end + 1)
    }
    if (value === undefined) continue
    values.set(name, value)
    totalLength += value.length
    if (totalLength <= TOTAL_LENGTH_MAX) continue
    report.refuse(`the file's values are longer than ${TOTAL_LENGTH_MAX} characters together`)
    break
  }
  return values
}

/** `format: raw`, which is that of `docker run --env-file`: all that follows the `=` is the value. */
export function parseRawEnvFile(file: string, text: string, lookup: Lookup, findings: Findings): Map<string, string> {
  const values = new Map<string, string>()
  for (const [at, line] of splitLines(text).entries()) {
    if (/^\s*(?:#|$)/.test(line)) continue
    const [, name, value = name && lookup(name)] = /^\s*([^\s=]+)(?:=(.*))?$/s.exec(line) ?? []
    const fault = encodingFault(line)
    if (name === undefined || fault) findings.refuse({ file, line: at + 1 }, '', fault ?? 'expected NAME=VALUE')
    else if (value !== undefined) values.set(name, value)
  }
  return values
}

function unescaped(written: string, octal: string | undefined, letter = ''): string {
  return octal === undefined ? (ESCAPES[letter] ?? written) : String.fromCharCode(Number.parseInt(octal, 8))
}

/** `expression` is what stands between the braces. */
function substitute(expression: string, lookup: Lookup, report: Reporter, depth: number): string {
  const [, name, colon, operator, rest = ''] = /^([A-Za-z_]\w*)(?:(:?)([-+?])(.*))?$/s.exec(expression) ?? []
  if (name === undefined) {
    report.refuse(`\${${expression}} is not a variable; write \`$$\` for a dollar sign`)
    return ''
  }
  const value = lookup(name)
  const isSet = value !== undefined && (value !== '' || !colon)
  const other = () => interpolate(rest, lookup, report, depth + 1)
  if (operator === '+') return isSet ? other() : ''
  if (isSet) return value
  if (operator === '-') return other()
  if (operator === '?') report.refuse(`set ${name} in .env or in the environment${rest && ` (${other()})`}`)
  else report.note(`${name} is not set, so it is empty`)
  return ''
}

function closingBrace(text: string, from: number): number | undefined {
  let open = 1
  for (let at = from; at < text.length; at++) {
    if (text[at] === '{') open++
    else if (text[at] === '}' && --open === 0) return at
  }
  return undefined
}

function closingQuote(text: string, quote: string): number | undefined {
  for (let at = 0; at < text.length; at++) {
    if (text[at] === quote) return at
    if (text[at] === '\\') at++
  }
  return undefined
}
