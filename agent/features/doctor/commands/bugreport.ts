/**
 * `agent bugreport`: collects diagnostics in one file, with private data removed (see redaction.ts). Also works without a running agent.
 *
 * Known gap: an error from Podman may quote part of an app, and a path or a log line may contain a name.
 */

import { type FileHandle, open } from 'node:fs/promises'
import { homedir, hostname, release, type as systemName, totalmem } from 'node:os'
import { Readable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { createGzip } from 'node:zlib'
import { NETWORKS_MAX } from '../../../../protocols/hello/limits.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { hasMoreValues } from '../../../base/parse-json.ts'
import { escapeUnprintable, printableJson } from '../../../base/printable.ts'
import { writeTar } from '../../../base/tar.ts'
import { VERSION } from '../../../base/version.ts'
import { errorAt, holdNewPath } from '../../../linux/files/held-path.ts'
import type { Setup } from '../../../system/install/parts.ts'
import type { Client } from '../../../tools/api/client.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { filesEnvironment } from '../../../tools/config/paths.ts'
import type { ConfigView } from '../../daemon/schemas.ts'
import type { AuditEntry } from '../../network-admin/audit/schemas.ts'
import type { MemberList } from '../../network-admin/schemas.ts'
import type { Status } from '../../status/schemas.ts'
import type { Config } from './checks.ts'
import { allChecks } from './doctor.ts'
import { type Machine, thisMachine } from './machine.ts'
import { configuredNames, type Named, Redaction } from './redaction.ts'

/** A few hours' worth on a quiet node. */
const LOG_LINES_MAX = 1_000
/** In characters. A compromised agent can log entries of any size, and redaction needs up to 150 times their memory. */
const LOG_LENGTH_MAX = { line: 32 * 1024, all: 4 * 1024 * 1024 }
const AUDIT = { linesMax: 10_000, msMax: 10_000, nameLengthMax: 63 }
/** What the agent says, as JSON. Ten thousand members take about half a megabyte. Each value gets an indented line. */
const SAID_MAX = { bytes: 8 * 1024 * 1024, values: 400_000 }
const UNIT = 'undernet'

type Part = { name: string; text: string }
type Gathered = Record<'machine' | 'status' | 'doctor' | 'config', object> & {
  metrics: string
  log: string
  named: Named[]
}

export function addBugreport(line: CommandLine, setup: Setup<Config>): void {
  const command = line
    .command({
      usage: 'bugreport [file]',
      summary: 'collect diagnostics for a bug report, without secrets',
      details:
        'Includes the status, checks, configuration, log and metrics. Ids and names of peers, networks, services and configured hosts are replaced with pseudonyms, and addresses are truncated. Review the report before you send it: tar xzf FILE.',
      examples: [
        ['bugreport', 'undernet-report-DATE.tar.gz in this directory'],
        ['bugreport /tmp/report.tar.gz --with-names', 'keep the real ids and names'],
      ],
    })
    .option('--with-names', 'do not replace ids and names')
  line.asks<[string | undefined], { withNames?: boolean }>(
    command,
    async ({ client, terminal, isJson }, { withNames = false }, named) => {
      const now = new Date()
      const file = named ?? `undernet-report-${now.toISOString().slice(0, 10)}.tar.gz`
      const parts = await gather(client, setup, withNames)
      await write(await create(file), parts, now.getTime())
      const names = parts.map(({ name }) => name)
      if (isJson) return terminal.json({ file, parts: names })
      terminal.print(`${file} contains ${names.join(', ')}.`)
      terminal.note('Review it before you send it: it may contain something that redaction missed.')
    },
  )
}

async function gather(client: Client, setup: Setup<Config>, withNames: boolean): Promise<Part[]> {
  const described = async (status: Status | { error: string }) => ({ status, named: await namesIn(client, status) })
  // A status whose names cannot be read cannot be redacted either.
  const { status, named } = await client
    .get<Status>('status')
    .then(described)
    .catch((error: unknown) => described(saying(error)))
  const config = await client.get<ConfigView>('config').catch(() => localConfig(setup))
  const metrics = await client
    .get<{ text: string }>('metrics')
    .then(({ text }) => text.trimEnd())
    .catch(reasonOf)
  const own = {
    machine: await aboutMachine(),
    log: await logText(thisMachine),
    doctor: await allChecks({ client }, setup).catch(saying),
  }
  try {
    const said = { status, config, metrics, named }
    const bytes = Buffer.from(JSON.stringify(said))
    if (bytes.byteLength > SAID_MAX.bytes || hasMoreValues(bytes, SAID_MAX.values))
      throw new RangeError('the agent’s replies are too large')
    return redacted({ ...own, ...said }, withNames)
  } catch (error) {
    // A compromised agent must not keep this command's own findings from being written.
    return redacted({ ...own, ...(await described(saying(error))), config: localConfig(setup), metrics: '' }, withNames)
  }
}

function redacted({ machine, status, doctor, config, metrics, log, named }: Gathered, withNames: boolean): Part[] {
  const configured = configuredNames([config, 'services' in status && status.services])
  const redaction = new Redaction({ names: [...named, ...configured], withNames, home: homedir() })
  const json = (name: string, value: unknown): Part => ({
    name,
    text: `${printableJson(redaction.json(value), 2)}\n`,
  })
  return [
    json('report.json', machine),
    json('status.json', status),
    json('doctor.json', doctor),
    json('config.json', config),
    {
      name: 'metrics.txt',
      text: escapeUnprintable(redaction.metrics(`${metrics}\n`)),
    },
    { name: 'log.txt', text: escapeUnprintable(redaction.log(log)) },
  ]
}

function saying(error: unknown): { error: string } {
  return { error: reasonOf(error) }
}

function localConfig({ loadConfig }: Setup): object {
  try {
    const { file, entries } = loadConfig({ env: filesEnvironment(process.env) })
    return { file, entries }
  } catch (error) {
    return saying(error)
  }
}

/** Every name that could identify a person, machine, network or service. */
async function namesIn(client: Client, status: Status | { error: string }): Promise<Named[]> {
  const host = hostname()
  const machine: Named[] = [host, host.split('.')[0] ?? host, thisMachine.user()].map((name) => ({
    kind: 'node',
    name,
  }))
  if ('error' in status) return machine.filter(isTelling)
  // A compromised agent could list millions, and each takes a request.
  const closed = status.networks.filter(({ kind }) => kind === 'closed').slice(0, NETWORKS_MAX)
  const lists = await Promise.all(
    closed.map(({ id }) => client.get<MemberList>('members', { network: id }).catch(() => undefined)),
  )
  const members = lists.flatMap((list) => list?.members ?? [])
  const nodes = [
    status.name,
    ...status.peers.map(({ name }) => name),
    ...members.map(({ name }) => name),
    ...(await auditedNames(client)),
  ]
  const named = (kind: Named['kind'], names: readonly (string | null)[]) =>
    names.flatMap((name): Named[] => (name === null ? [] : [{ kind, name }]))
  return [
    ...named('node', [...nodes, ...status.instances.map(({ node }) => node)]),
    ...named(
      'network',
      closed.map(({ name }) => name),
    ),
    ...named('service', [
      ...status.services.map(({ name }) => name),
      ...status.instances.map(({ service }) => service),
    ]),
    ...machine,
  ].filter(isTelling)
}

/** Warnings also name former members. */
async function auditedNames(client: Client): Promise<string[]> {
  const names: string[] = []
  try {
    for await (const { name } of client.lines<AuditEntry>(
      'audit',
      { limit: AUDIT.linesMax },
      AbortSignal.timeout(AUDIT.msMax),
    ))
      if (names.push(typeof name === 'string' ? name.slice(0, AUDIT.nameLengthMax) : '') >= AUDIT.linesMax) break
  } catch {
    // The report is still of use.
  }
  return [...new Set(names)]
}

/** Names like root and localhost identify nobody. */
function isTelling({ name }: Named): boolean {
  return !['root', 'localhost', 'undernet', ''].includes(name)
}

async function aboutMachine(): Promise<object> {
  const { SCHEMA_VERSIONS } = await import('../../../engine/state/schema.ts')
  const [, distribution] = /^PRETTY_NAME="?([^"\n]*)/m.exec(thisMachine.read('/etc/os-release') ?? '') ?? []
  return {
    version: VERSION,
    node: process.versions.node,
    system: `${systemName()} ${release()} ${process.arch}`,
    distribution: distribution ?? null,
    memoryBytes: totalmem(),
    systemd: firstLine(await thisMachine.run('systemctl', ['--version'])),
    nix: firstLine(await thisMachine.run('nix', ['--version'])),
    schema: SCHEMA_VERSIONS,
  }
}

function firstLine(text: string | null | undefined): string | null {
  return text?.split('\n', 1)[0] ?? null
}

export async function logText(machine: Pick<Machine, 'run'>): Promise<string> {
  const args = ['--unit', UNIT, '--lines', String(LOG_LINES_MAX), '--no-pager', '--output', 'short-iso']
  const text = await machine.run('journalctl', args)
  if (text === null) return `The journal could not be read. Try \`sudo journalctl --unit ${UNIT}\`.\n`
  if (text !== undefined && !text.startsWith('-- No entries')) return withinLimits(text)
  return 'The journal has no entries for the service. An agent started by hand logs to its own output.\n'
}

/** Leaves out whole lines, since redaction would not recognise half a secret. */
function withinLimits(log: string): string {
  const start = log.length > LOG_LENGTH_MAX.all ? log.indexOf('\n', log.length - LOG_LENGTH_MAX.all) : 0
  const lines = (start < 0 ? '' : log.slice(start)).split('\n')
  const kept = lines.map((line) => (line.length > LOG_LENGTH_MAX.line ? '[a long line was left out]' : line))
  return `${start === 0 ? '' : '[earlier lines were left out]'}${kept.join('\n')}`
}

/** Creates a file that only its owner can read; never overwrites. */
async function create(file: string): Promise<FileHandle> {
  using held = holdNewPath(file)
  return await open(held.alias, 'wx', 0o600).catch((cause: NodeJS.ErrnoException) => {
    if (cause.code !== 'EEXIST') throw errorAt(file, cause)
    throw new AgentError('taken', `${file} exists`, { next: 'Choose another file name.' })
  })
}

async function write(out: FileHandle, parts: readonly Part[], madeMs: number): Promise<void> {
  const files = parts.map(({ name, text }) => {
    const bytes = Buffer.from(text)
    return { name, sizeBytes: bytes.byteLength, bytes: [bytes] }
  })
  await pipeline(Readable.from(writeTar(files, madeMs)), createGzip(), out.createWriteStream())
}
