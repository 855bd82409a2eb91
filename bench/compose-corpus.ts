/**
 * `node bench/compose-corpus.ts DIRECTORY [--verbose]`: runs `agent up --dry-run` on every compose file below a directory, counts the reasons for
 * refusals, and compares each plan with `docker-compose config` (version 2 or later, on the PATH). No agent is asked, so "planned" means that every
 * key was translated, not that the images exist or that the project works.
 *
 * It measures twice: the files as they are, and after their projects' own setup. That is Dokploy's template.toml, which holds the .env and the
 * files to mount.
 *
 * Fails if a plan differs from Docker's, if a refusal lacks its key or line, or if after the setup fewer than 97 % are planned of the files that
 * Docker Compose accepts and that need no Docker daemon. Other people's files do not belong in this repository: docs/figures.md names the ones to clone.
 */
import { spawnSync } from 'node:child_process'
import { cpSync, existsSync, globSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { homedir, tmpdir } from 'node:os'
import { basename, dirname, join, resolve } from 'node:path'
import { parse, TomlError } from 'smol-toml'
import { filesOf, planOf } from '../agent/features/apps/compose/commands/project-flags.ts'
import type { Finding } from '../agent/features/apps/compose/findings.ts'
import { run } from '../test/agent/tools/cli/capture.ts'
import { configOf, differences } from './support/compose-meaning.ts'

const PLANNED_SHARE_MIN = 0.97
const NEEDS_DOCKER = 'a node has no Docker'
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

const [directory, verbose] = process.argv.slice(2)
if (directory === undefined || spawnSync('docker-compose', ['version']).status !== 0) {
  console.error('usage: node bench/compose-corpus.ts DIRECTORY [--verbose], with docker-compose on the PATH')
  process.exit(2)
}
const scratch = mkdtempSync(join(tmpdir(), 'undernet-corpus-'))
// Compose files read the shell's variables.
process.env = { PATH: process.env.PATH, HOME: homedir(), PWD: scratch }
const found = globSync('**/{docker-,}compose.{yaml,yml}', { cwd: directory }).sort()
const projects = [...new Set(found.map((file) => resolve(directory, dirname(file))))]
try {
  const raw = await measure('As they are', projects)
  const prepared = await measure('After their own setup', projects.map(setUp))
  process.exitCode = prepared.share >= PLANNED_SHARE_MIN && raw.faults + prepared.faults === 0 ? 0 : 1
} finally {
  rmSync(scratch, { recursive: true })
}

async function measure(title: string, all: readonly string[]): Promise<{ share: number; faults: number }> {
  const reasons = new Map<string, Set<string>>()
  const count = (reason: string, project: string) =>
    reasons.set(reason, (reasons.get(reason) ?? new Set<string>()).add(project))
  const [planned, invalid, needDocker, differing] = [
    new Set<string>(),
    new Set<string>(),
    new Set<string>(),
    new Set<string>(),
  ]
  let [incomplete, refusals, unplaced] = [0, 0, 0]
  for (const project of all) {
    const { status, out, err } = await run(['up', project, '--dry-run', '--json', '--socket', join(scratch, 'none')])
    const config = configOf(project)
    if (config === undefined) invalid.add(project)
    if (status === 0) {
      planned.add(project)
      const { notes } = JSON.parse(out) as { notes: Finding[] }
      if (notes.some(({ message }) => message.includes('is an empty directory'))) incomplete++
      if (config === undefined) count('planned, although Docker Compose rejects it', project)
      // The command prints no values, since they may be secrets.
      const plan = await planOf(filesOf(project, {}), {})
      for (const one of config && 'services' in plan ? differences(plan, config) : []) {
        differing.add(project)
        count(`differs from Docker Compose in ${one.key}`, project)
        if (verbose) console.dir({ project, ...one }, { depth: null })
      }
      continue
    }
    for (const text of (JSON.parse(err) as { error: { message: string } }).error.message.split('\n').slice(1)) {
      const { file = '', line, key, message = text } = REFUSAL.exec(text)?.groups ?? {}
      refusals++
      if (key === undefined || !readFileSync(file, 'utf8').split('\n')[Number(line) - 1]?.trim()) unplaced++
      if (message.startsWith(NEEDS_DOCKER)) needDocker.add(project)
      count(reasonOf(key, message), project)
    }
  }
  const valid = new Set(all).difference(invalid)
  const shareOf = (files: Set<string>, which: string) => {
    const { size } = planned.intersection(files)
    console.log(`${size} of ${files.size} planned (${((100 * size) / files.size).toFixed(1)} %) ${which}`)
    return size / files.size
  }
  console.log(`${title}:`)
  shareOf(new Set(all), 'of all')
  shareOf(valid, 'of those that Docker Compose accepts')
  const share = shareOf(valid.difference(needDocker), 'of those that also need no Docker daemon')
  console.log(`${differing.size} of ${planned.intersection(valid).size} plans differ from Docker Compose's`)
  console.log(`${incomplete} plans mount a missing file, and get an empty directory as in Docker`)
  console.log(`${refusals} refusals, ${unplaced} of them without a key or with a line that does not exist`)
  console.log('files (rejected by Docker Compose), reason, example; a file may have several')
  for (const [reason, where] of [...reasons].sort(([, a], [, b]) => b.size - a.size)) {
    const examples = [...where].slice(0, verbose ? undefined : 1).map((one) => basename(one))
    console.log(
      `${String(where.size).padStart(4)} (${where.intersection(invalid).size})  ${reason}  [${examples.join(' ')}]`,
    )
  }
  console.log()
  return { share, faults: unplaced + differing.size }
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
