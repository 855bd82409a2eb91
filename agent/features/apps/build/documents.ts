/**
 * Here-documents, as BuildKit reads them ("Here-Documents" in the Dockerfile reference). Podman 4.3 knows none, so they become plain instructions: a
 * script is spelled out on the line of its RUN, and a file is copied from a context of its own.
 */
import { hash } from 'node:crypto'
import { AgentError } from '../../../base/error.ts'

/** The name of the context that holds the files of `COPY <<NAME`. */
export const DOCUMENTS = 'undernet-documents'
/** A word with its quotes. `<< NAME` is one word. */
const WORD = /(?:\d*<<-?[ \t]*)?(?:[^\s"'\\]|\\.|"(?:[^"\\]|\\.)*(?:"|$)|'[^']*(?:'|$))+/gs
const OPENING =
  /^\d*<<(?<dash>-?)(?<gap>[ \t]*)(?:"(?<double>[^"]+)"|'(?<single>[^']+)'|(?<escape>\\?)(?<bare>[\w.-]+))$/
/** Every user may write there, and it is no part of the image. */
const SCRIPT = '/dev/shm/script'

/** `word` opens it. `lines` are as written, with the one that ends it. `expands`: its variables are replaced. */
export type Document = { word: string; name: string; lines: string[]; content: string; expands: boolean }

/** Takes the documents that an instruction's arguments open from the start of `following`. @throws {AgentError} `usage` */
export function documentsOf(rest: string, following: readonly string[], from: number): Document[] {
  const documents: Document[] = []
  let start = from
  for (const word of rest.includes('<<') && wordsInJson(rest) === undefined ? wordsOf(rest) : []) {
    const { dash, gap, double, single, escape: backslash, bare } = OPENING.exec(word)?.groups ?? {}
    const name = double ?? single ?? bare
    if (name === undefined) continue
    const trimmed = (line = '') => (dash ? line.replace(/^\t+/, '') : line)
    let end = start
    while (end < following.length && trimmed(following[end]) !== name) end++
    // As in $(( 1 << n )).
    if (end === following.length && gap) continue
    if (end === following.length)
      throw new AgentError('usage', `the here-document ${word} of the Containerfile has no end`, {
        next: `End it with a line that has only ${name}.`,
      })
    const lines = following.slice(start, end + 1)
    const content = lines.slice(0, -1).map((line) => `${trimmed(line)}\n`)
    documents.push({ word, name, lines, content: content.join(''), expands: bare !== undefined && !backslash })
    start = end + 1
  }
  return documents
}

/** The arguments of a RUN that does the same on one line, in which no Podman finds a here-document. */
export function runOf(rest: string, documents: readonly Document[]): string {
  if (!rest.includes('<<')) return rest
  if (wordsInJson(rest) !== undefined) return rest.replaceAll('<', '\\u003c')
  const [first] = documents
  if (first?.word !== rest)
    return `eval "$(${printing([rest, ...documents.flatMap(({ lines }) => lines)].join('\n'))})"`
  const [, program, argument] = /^#![ \t]*(\S+)[ \t]*(.*?)[ \t]*\n/.exec(first.content) ?? []
  if (program === undefined) return `eval "$(${printing(first.content)})"`
  const command = (argument ? [program, argument] : [program]).map((word) => `"$(${printing(word)})"`)
  return `${printing(first.content)} >${SCRIPT} && exec ${command.join(' ')} ${SCRIPT}`
}

/**
 * The arguments of a COPY from DOCUMENTS for each document, and of one for the other sources. Undefined if a document has variables, since only Podman
 * knows their values.
 */
export function copiesOf(rest: string, documents: readonly Document[]) {
  if (documents.some(({ expands, content }) => expands && /[$\\]/.test(content))) return undefined
  const words = wordsOf(rest)
  const target = words.pop()
  const sources = words.filter((word) => !documents.some((one) => one.word === word))
  const files = documents.map(({ name, content }) => ({ path: `${hash('sha256', content)}/${name}`, content }))
  return {
    files,
    ofDocuments: files.map(({ path }) => `/${path} ${target}`),
    ofOthers: sources.length === 0 ? [] : [`${sources.join(' ')} ${target}`],
  }
}

function wordsOf(text: string): string[] {
  return text.match(WORD) ?? []
}

function wordsInJson(text: string): unknown[] | undefined {
  try {
    return text.startsWith('[') ? (JSON.parse(text) as unknown[]) : undefined
  } catch {
    return undefined
  }
}

/** A command that prints this text. `printf` is built into every shell. */
function printing(text: string): string {
  const escaped = text.replace(/[\\'<]|(?=\p{ASCII})\p{Cc}/gu, (one) => {
    if (one === '\n') return '\\n'
    return one === '\\' ? '\\\\' : `\\0${one.charCodeAt(0).toString(8).padStart(3, '0')}`
  })
  return `printf %b '${escaped}'`
}
