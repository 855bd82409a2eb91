/**
 * `node bench/compose-corpus.ts DIRECTORY`: runs `agent up --dry-run` on every compose file below a directory, and counts the reasons for
 * refusals. No agent is asked, so "planned" means that every key was translated, not that the images exist or that the project works.
 *
 * It measures twice: the files as they are, and after their projects' own setup. That is Dokploy's template.toml, which holds the .env and the
 * files to mount. If `docker-compose` (version 2 or later) is on the PATH, it also counts the refused files that Docker Compose rejects too.
 *
 * Fails if fewer than 90 % are planned after the setup, or if a refusal lacks its key or line. Other people's files do not belong in this
 * repository: agent/DECISIONS.md names the ones to clone.
 */
import { spawnSync } from 'node:child_process'
import { cpSync, existsSync, globSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { basename, dirname, join, resolve } from 'node:path'
import { parse, TomlError } from 'smol-toml'
import type { Finding } from '../agent/compose/findings.ts'
import { run } from '../test/agent/cli/capture.ts'

const PLANNED_SHARE_MIN = 0.9
const REFUSAL = /^(?<file>[^:]+):(?<line>\d+): (?:(?<key>\S+): )?(?<message>.+)$/
/** Dokploy generates these at random. */
const HELPERS: [RegExp, string][] = [
  [/^domain$/, 'app.example.org'],
  [/^email$/, 'user@example.org'],
  [/^randomPort$/, '23456'],
  [/^timestamp/, '1700000000'],
  [/^(password|base64|hash|jwt|uuid|username)(:|$)/, 'generated'],
]

type Template = {
  variables?: Record<string, unknown>
  config?: { env?: unknown[] | Record<string, unknown>; mounts?: { filePath?: string; content?: string }[] }
}

const [directory] = process.argv.slice(2)
if (directory === undefined) {
  console.error('usage: node bench/compose-corpus.ts DIRECTORY')
  process.exit(2)
}
const scratch = mkdtempSync(join(tmpdir(), 'undernet-corpus-'))
// Compose files read the shell's variables.
process.env = { PATH: process.env.PATH, HOME: scratch, PWD: scratch }
const hasCompose = spawnSync('docker-compose', ['version']).status === 0
const found = globSync('**/{docker-,}compose.{yaml,yml}', { cwd: directory }).sort()
const projects = [...new Set(found.map((file) => resolve(directory, dirname(file))))]
try {
  const raw = await measure('As they are', projects)
  const prepared = await measure('After their own setup', projects.map(setUp))
  process.exitCode = prepared.share >= PLANNED_SHARE_MIN && raw.unplaced + prepared.unplaced === 0 ? 0 : 1
} finally {
  rmSync(scratch, { recursive: true })
}

async function measure(title: string, all: readonly string[]): Promise<{ share: number; unplaced: number }> {
  const reasons = new Map<string, Set<string>>()
  const invalid = new Set<string>()
  let [planned, incomplete, refusals, unplaced] = [0, 0, 0, 0]
  for (const project of all) {
    const { status, out, err } = await run(['up', project, '--dry-run', '--json', '--socket', join(scratch, 'none')])
    if (status === 0) {
      planned++
      const { notes } = JSON.parse(out) as { notes: Finding[] }
      if (notes.some(({ message }) => message.includes('is an empty directory'))) incomplete++
      continue
    }
    if (hasCompose && spawnSync('docker-compose', ['config', '--quiet'], { cwd: project }).status !== 0)
      invalid.add(project)
    for (const text of (JSON.parse(err) as { error: { message: string } }).error.message.split('\n').slice(1)) {
      const { file = '', line, key, message = text } = REFUSAL.exec(text)?.groups ?? {}
      refusals++
      if (key === undefined || !readFileSync(file, 'utf8').split('\n')[Number(line) - 1]?.trim()) unplaced++
      const reason = reasonOf(key, message)
      reasons.set(reason, (reasons.get(reason) ?? new Set<string>()).add(project))
    }
  }
  const share = planned / all.length
  console.log(`${title}: ${planned} of ${all.length} planned (${(100 * share).toFixed(1)} %)`)
  console.log(`${incomplete} of those planned mount a missing file, and get an empty directory as in Docker`)
  if (hasCompose) console.log(`Docker Compose rejects ${invalid.size} of the ${all.length - planned} refused`)
  console.log(`${refusals} refusals, ${unplaced} of them without a key or with a line that does not exist`)
  console.log(`files${hasCompose ? ' (rejected by Docker Compose)' : ''}, reason, example; a file may have several`)
  for (const [reason, where] of [...reasons].sort(([, a], [, b]) => b.size - a.size)) {
    const too = hasCompose ? ` (${where.intersection(invalid).size})` : ''
    console.log(`${String(where.size).padStart(4)}${too}  ${reason}  [${basename([...where][0] ?? '')}]`)
  }
  console.log()
  return { share, unplaced }
}

/** Without what differs from file to file. */
function reasonOf(key: string | undefined, message: string): string {
  const kind = key?.replace(/^(\w+)\.[^.]+/, '$1.*').replace(/\[\d+\]|(?<=environment)\..*/g, '')
  const gist = message.replace(/^\S*[./]\S*|"[^"]*"|(?<=^set |no volume )\S+/g, '_').replace(/ \(.*/, '')
  return `${kind}: ${gist.slice(0, 70)}`
}

/** Returns a copy of the project as Dokploy lays it out, or the project itself if it has no template. */
function setUp(project: string, at: number): string {
  const template = templateOf(project)
  if (template === undefined) return project
  const { variables = {}, config: { env = [], mounts = [] } = {} } = template
  const fill = (text: unknown, above: string[] = []): string =>
    String(text).replace(/\$\{([^}]+)\}/g, (all, name: string) =>
      Object.hasOwn(variables, name) && !above.includes(name)
        ? fill(variables[name], [...above, name])
        : (HELPERS.find(([pattern]) => pattern.test(name))?.[1] ?? all),
    )
  const linesOf = (one: unknown) =>
    typeof one === 'string' ? [one] : Object.entries(one as object).map((pair) => pair.join('='))
  const copy = join(scratch, String(at), basename(project))
  cpSync(project, copy, { recursive: true })
  writeFileSync(join(copy, '.env'), fill([env].flat().flatMap(linesOf).join('\n')))
  for (const { filePath, content = '' } of Array.isArray(mounts) ? mounts : []) {
    if (!filePath) continue
    const file = join(copy, '../files', resolve('/', filePath))
    mkdirSync(dirname(file), { recursive: true })
    writeFileSync(file, fill(content))
  }
  return copy
}

function templateOf(project: string): Template | undefined {
  const path = join(project, 'template.toml')
  try {
    return existsSync(path) ? (parse(readFileSync(path, 'utf8')) as Template) : undefined
  } catch (error) {
    if (!(error instanceof TomlError)) throw error
    console.log(`${basename(project)} stays as it is: its template is not valid TOML`)
    return undefined
  }
}
