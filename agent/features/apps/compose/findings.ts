/** What reading a compose project turned up: what cannot be done, and what is done differently from Docker. */

export type Place = { file: string; line: number }
/** `key` is the path in the file: `services.web.ports[0]`. */
export type Finding = Place & { key: string; message: string }

/** Nobody reads more, and aliases can repeat one mistake many times. */
const FINDINGS_MAX = 500
/** Messages quote the file. */
const TEXT_LENGTH_MAX = 400

export class Findings {
  /** The real paths of the local files and directories that were read because the project names them. */
  readonly paths = new Set<string>()
  readonly #refusals = new Map<string, Finding>()
  readonly #notes = new Map<string, Finding>()

  /** Only the first refusal of a key counts: later ones follow from it. */
  refuse(place: Place, key: string, message: string): void {
    add(this.#refusals, `${place.file}:${place.line}:${key}`, { ...place, key, message })
  }

  note(place: Place, key: string, message: string): void {
    add(this.#notes, `${place.file}:${key}:${message}`, { ...place, key, message })
  }

  get refusals(): Finding[] {
    return inOrder(this.#refusals)
  }

  get notes(): Finding[] {
    return inOrder(this.#notes)
  }
}

/** `compose.yaml:12: services.web.pid: ...`, which editors can jump to. */
export function showFinding({ file, line, key, message }: Finding): string {
  return `${file}:${line}: ${key === '' ? '' : `${key}: `}${message}`
}

function add(all: Map<string, Finding>, id: string, { file, line, key, message }: Finding): void {
  if (all.has(id) || all.size >= FINDINGS_MAX) return
  all.set(id, { file, line, key: key.slice(0, TEXT_LENGTH_MAX), message: message.slice(0, TEXT_LENGTH_MAX) })
}

function inOrder(all: Map<string, Finding>): Finding[] {
  return [...all.values()].sort((a, b) => a.file.localeCompare(b.file) || a.line - b.line)
}
