/**
 * Agents with large catalogs. `--cases=strangers`: 100,000 artifacts and images of 10,000 publishers in the open network.
 * `--cases=member`: one member with 100,000 artifacts and 20,000 tags in one repository, and a newcomer that fetches them.
 * The records are written into a stopped agent's database; the content that they describe does not exist.
 */
import { createHash, randomBytes, randomInt } from 'node:crypto'
import { statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { pino } from 'pino'
import { Nodes } from '../agent/engine/catalog/nodes.ts'
import { Records } from '../agent/engine/catalog/records.ts'
import { ephemeralNodeKey, loadOrMakeNodeKey } from '../agent/engine/credentials/keys/node-key.ts'
import { openDatabase } from '../agent/engine/state/database.ts'
import { ARTIFACT_KIND, ARTIFACT_LEASE_MS, Artifacts } from '../agent/features/artifacts/artifacts.ts'
import { ImageTags } from '../agent/features/oci/tags/image-tags.ts'
import { fileCid, manifestCid, PATH_PREFIX_BYTES } from '../protocols/artifact/artifact.ts'
import { fromHex } from '../protocols/hex.ts'
import { OCI_TAG_KIND, ociTagName } from '../protocols/oci-tag/oci-tag.ts'
import { encodeRecord, OPEN_NETWORK, type RecordSigner } from '../protocols/records/record.ts'
import { Bundle, RealAgent, until } from '../test/support/agents.ts'
import { type Bench, listOption, quantile, type Report, scaled, timed } from './support/harness.ts'

/** Each matches a large part of the catalog, which is the slow case. */
const COMMON = ['library', 'python', 'server', 'tools', 'data', 'development', 'files', 'web']
const QUERIES = ['', 'l', 'lib', 'nix', 'web server', 'python dev', 'library', 'ab', 'zzz', 'tools-c']
/** Parts of words and typos, which take a scan. */
const INEXACT = ['thon', 'libarry', 'pyhton servr']
const SEARCHES = 300
const CLOSURE_PATHS = 90
const IDLE_MS = 60_000

type Entry = { kind: string; name: string; body: unknown }
type Batch = { signer: RecordSigner; entries: Entry[] }

export const bench: Bench = {
  name: 'catalog',
  question: 'What does a catalog of 100,000 artifacts cost?',
  minutesMax: 30,
  async run(report) {
    using bundle = await Bundle.build()
    const cases = listOption('cases') ?? ['strangers', 'member']
    if (cases.includes('strangers')) await strangers(report, bundle)
    if (cases.includes('member')) await member(report, bundle)
  },
}

async function strangers(report: Report, { entry, env }: Bundle): Promise<void> {
  await using first = await RealAgent.start({ name: 'reader', entry, env })
  await first.end()
  // The agent itself is the last publisher that fits.
  fill(report, first.state, undefined, scaled(9_999), () => ({
    signer: ephemeralNodeKey(),
    entries: Array.from({ length: 10 }, (_, nth) => (nth < 8 ? artifact(nth) : image(nameOf(nth), 'latest'))),
  }))
  await using agent = RealAgent.launch({ name: 'reader', entry, env, state: first.state })
  await measure(report, 'strangers', agent)
}

async function member(report: Report, { entry, env }: Bundle): Promise<void> {
  await using first = await RealAgent.start({ name: 'large', entry, env })
  const { id } = await first.json<{ id: string }>('network', 'create', 'lab')
  await first.end()
  const signer = loadOrMakeNodeKey(join(first.state, 'node.key'))
  const batches = scaled(1_000)
  fill(report, first.state, id, batches, (batch) => ({
    signer,
    entries: Array.from({ length: 120 }, (_, nth) =>
      nth < 100 ? artifact(batch * 100 + nth) : image('app', `${batch}.${nth}`),
    ),
  }))
  await using large = RealAgent.launch({ name: 'large', entry, env, state: first.state })
  await measure(report, 'member', large)

  await using newcomer = await RealAgent.start({ name: 'newcomer', entry, env })
  const token = join(newcomer.state, 'token')
  writeFileSync(token, (await large.run('invite')).stdout, { mode: 0o600 })
  await newcomer.json('join', '--file', token)
  const hasAll = async () => (await newcomer.status()).artifacts.known === batches * 100
  const ms = await timed(() => until(hasAll, { what: 'the newcomer has everything', ms: 900_000, everyMs: 2_000 }))
  report.result({ what: 'a newcomer has everything', samples: [ms / 1_000], unit: 's' })
  report.result({ what: 'its CPU time', samples: [newcomer.cpuSeconds], unit: 's' })
  report.result({ what: 'its memory', samples: [newcomer.rssBytes / 1e6], unit: 'MB', goal: { atMost: 250 } })
  const cpuSeconds = () => (large.cpuSeconds + newcomer.cpuSeconds) / 2
  const before = cpuSeconds()
  const idleMs = await timed(() => delay(scaled(IDLE_MS)))
  report.result({ what: 'CPU of each when idle', samples: [((cpuSeconds() - before) * 1e5) / idleMs], unit: '%' })
}

async function measure(report: Report, what: string, agent: RealAgent): Promise<void> {
  const startMs = await timed(() => agent.answers())
  report.result({ what: `${what}: first answer`, samples: [startMs], unit: 'ms', goal: { atMost: 5_000 } })
  report.result({ what: `${what}: CPU time until then`, samples: [agent.cpuSeconds], unit: 's' })
  report.progress(`it knows ${(await agent.status()).artifacts.known} artifacts`)
  const queries = [...QUERIES, ...INEXACT]
  const times: number[] = []
  const cpuTimes: number[] = []
  for (let nth = 0; nth < SEARCHES; nth++) {
    const before = agent.cpuSeconds
    times.push(await timed(() => agent.client.get('search', { q: queries[nth % queries.length] })))
    cpuTimes.push((agent.cpuSeconds - before) * 1_000)
  }
  report.result({ what: `${what}: search, p99`, samples: [quantile(times, 0.99)], unit: 'ms', goal: { atMost: 100 } })
  report.result({ what: `${what}: its CPU time, p99`, samples: [quantile(cpuTimes, 0.99)], unit: 'ms' })
  report.result({ what: `${what}: memory`, samples: [agent.rssBytes / 1e6], unit: 'MB', goal: { atMost: 250 } })
}

/** Stores records in a closed network, or else in the open one. */
function fill(
  report: Report,
  state: string,
  closed: string | undefined,
  batches: number,
  make: (nth: number) => Batch,
): void {
  const path = closed ? join(state, 'networks', `${closed}.db`) : join(state, 'state.db')
  const network = closed ? fromHex(closed) : OPEN_NETWORK
  const own = loadOrMakeNodeKey(join(state, 'node.key'))
  using db = openDatabase(path)
  db.exec('PRAGMA synchronous = OFF')
  using records = new Records(db, {
    network,
    signer: own,
    log: pino({ level: 'silent' }),
    ...(closed && { admits: () => true }),
  })
  using nodes = new Nodes(records)
  using _artifacts = new Artifacts({ db, records, nodes })
  using _tags = new ImageTags({ db, records, nodes, ...(closed && { mayPush: () => true }) })
  let seq = 0
  for (let nth = 0; nth < batches; nth++) {
    const { signer, entries } = make(nth)
    const lease = { issued: Date.now(), expires: Date.now() + ARTIFACT_LEASE_MS }
    records.acceptAll(entries.map((entry) => encodeRecord({ network, seq: ++seq, ...lease, ...entry }, signer).bytes))
  }
  // As if published here, which would take one disk sync each.
  db.prepare('UPDATE main.records SET mine = 1 WHERE publisher = ?').run(own.publicKey)
  report.progress(`${records.counts().records} records in a database of ${Math.round(statSync(path).size / 1e6)} MB`)
}

/** Every other artifact is a Nix closure. */
function artifact(nth: number): Entry {
  const name = nameOf(nth)
  const common = { sizeBytes: 1, description: description() }
  const digest = randomBytes(32)
  if (nth % 2)
    return { kind: ARTIFACT_KIND, name, body: { type: 'file', cid: fileCid(digest.toString('hex')), ...common } }
  const cid = manifestCid(digest)
  const paths = randomBytes(CLOSURE_PATHS * PATH_PREFIX_BYTES)
  const root = `/nix/store/${'0'.repeat(32)}-${name}`
  return {
    kind: ARTIFACT_KIND,
    name,
    body: { type: 'nix', cid, root, signatures: cid, signer: 'bench-1:AAAA', paths, ...common },
  }
}

function image(repository: string, tag: string): Entry {
  const blob = randomBytes(32)
  const body = {
    repository,
    tag,
    moved: Date.now(),
    digest: `sha256:${blob.toString('hex')}`,
    blob,
    sizeBytes: 1_500,
    mediaType: 'application/vnd.oci.image.manifest.v1+json',
    imageBytes: 1,
    platforms: ['linux/amd64'],
    labels: { 'org.opencontainers.image.description': description() },
  }
  return { kind: OCI_TAG_KIND, name: ociTagName(body), body }
}

function nameOf(nth: number): string {
  return `${COMMON[randomInt(COMMON.length)]}-${rareWord()}-${nth}`
}

function description(): string {
  return Array.from({ length: 3 }, () => `${COMMON[randomInt(COMMON.length)]} ${rareWord()}`).join(' ')
}

function rareWord(): string {
  return createHash('sha256')
    .update(String(randomInt(30_000)))
    .digest('hex')
    .slice(0, 7)
}
