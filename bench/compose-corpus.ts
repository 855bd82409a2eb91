/**
 * `node bench/compose-corpus.ts DIRECTORY`: runs `agent up --dry-run` on every compose file below a directory, and counts the reasons for
 * refusals. No agent is asked, so "planned" means that every key was translated, not that the images exist or that the project works.
 *
 * Fails if fewer than 90 % are planned, or if a refusal lacks its line. Other people's files do not belong into this repository: clone some,
 * such as docker/awesome-compose.
 */
import { globSync, readFileSync } from 'node:fs'
import { dirname, join, resolve } from 'node:path'
import { run } from '../test/agent/cli/capture.ts'

const PLANNED_SHARE_MIN = 0.9
const REFUSAL = /^(?<file>[^:]+):(?<line>\d+): (?:(?<key>\S+): )?(?<message>.+)$/

const [directory] = process.argv.slice(2)
if (directory === undefined) {
  console.error('usage: node bench/compose-corpus.ts DIRECTORY')
  process.exit(2)
}
const projects = new Set(globSync('**/{docker-,}compose.{yaml,yml}', { cwd: directory }).sort().map(dirname))
const reasons = new Map<string, Set<string>>()
let [planned, refusals, unplaced] = [0, 0, 0]
for (const project of projects) {
  const { status, err } = await run([
    'up',
    resolve(directory, project),
    '--dry-run',
    '--json',
    '--socket',
    join(directory, 'no-agent'),
  ])
  if (status === 0) planned++
  else
    for (const text of (JSON.parse(err) as { error: { message: string } }).error.message
      .replace(/.*\n/, '')
      .split('\n'))
      tally(project, text)
}
for (const [reason, where] of [...reasons].sort(([, a], [, b]) => b.size - a.size))
  console.log(`${String(where.size).padStart(4)}  ${reason}  (${[...where][0]})`)
console.log(`${planned} of ${projects.size} planned (${((100 * planned) / projects.size).toFixed(1)} %)`)
console.log(`${refusals} refusals, ${unplaced} of them without a key or with a line that does not exist`)
process.exitCode = planned >= PLANNED_SHARE_MIN * projects.size && unplaced === 0 ? 0 : 1

function tally(project: string, text: string): void {
  const { file = '', line, key, message = text } = REFUSAL.exec(text)?.groups ?? {}
  refusals++
  if (key === undefined || !readFileSync(file, 'utf8').split('\n')[Number(line) - 1]?.trim()) unplaced++
  // Without what differs from file to file.
  const kind = key?.replace(/^(\w+)\.[^.]+/, '$1.*').replace(/\[\d+\]|(?<=environment)\..*/g, '')
  const gist = message.replace(/^\S*[./]\S* |"[^"]*"|(?<=^set )\w+| \(.*/g, '_ ').slice(0, 70)
  reasons.set(`${kind}: ${gist}`, (reasons.get(`${kind}: ${gist}`) ?? new Set<string>()).add(project))
}
