/**
 * What each performance trick gains on its own: a pair of real agents as shipped, against a pair bundled without the trick. A trick that gains less
 * than 10 % in every workload should be removed.
 *
 * Each round runs the pairs forwards and then backwards (ABBA), so that drift cancels out. The row "nothing" is a second unmodified pair and shows
 * the noise. On a busy machine, trust CPU time over wall time. To select: `npm run bench -- tricks --workloads=tunnel --without=a,b,a+b`.
 * `--against=CHECKOUT/dist/main.js` adds another version to the comparison.
 */
import { execFileSync } from 'node:child_process'
import { hash } from 'node:crypto'
import { mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { Readable } from 'node:stream'
import type { Plugin } from 'esbuild'
import { formatNarinfo } from '../agent/features/nix/formats/narinfo.ts'
import { CacheKey } from '../agent/features/nix/formats/signing.ts'
import { bundle } from '../nix/build.ts'
import { layoutNar } from '../protocols/nar/write.ts'
import { type Bundle, type RealAgent, until } from '../test/support/agents.ts'
import { startForwarding } from './support/forward-agents.ts'
import { startForwardServer } from './support/forward-server.ts'
import { startForwardUser } from './support/forward-user.ts'
import { type Bench, listOption, quantile, type Report, scaled, timed } from './support/harness.ts'
import { cpuSecondsOf, rssBytesOf } from './support/process-cost.ts'
import { Random } from './support/random.ts'

const ROOT = join(import.meta.dirname, '..')
const RUN_BYTES = scaled(192) * 1024 * 1024
/** Per workload; a round that has begun is finished. */
const MEASURE_MS = scaled(100_000)

/** The edit that switches each trick off. */
const TRICKS: Record<string, { file: string; from: RegExp; to: string }> = {
  nothing: { file: 'agent/main.ts', from: /$/, to: '' },
  'tcp-writes': { file: 'agent/engine/mesh/patches/tcp.ts', from: /writeAtOnce\(transport, socket\)/, to: '' },
  'noise-copy': {
    file: 'agent/engine/mesh/patches/noise.ts',
    from: /decryptWithoutCopy\(secured\.connection\)/,
    to: '',
  },
  'window-updates': { file: 'agent/engine/mesh/patches/yamux.ts', from: /saveWindowUpdates\(stream\)/, to: '' },
  'evp-cipher': { file: 'agent/engine/mesh/transports/noise-cipher.ts', from: /loadEvpCipher\(\)/, to: 'undefined' },
  'give-back': { file: 'agent/linux/memory.ts', from: /buffer\.transfer\(0\)/, to: 'return' },
  'steady-socket': {
    file: 'agent/features/services/tunnels/acceptor.ts',
    from: /steadySocket\(offer\)/,
    to: `{ socket: require('node:net').connect({ host: offer.host, port: offer.port, allowHalfOpen: true, noDelay: true }) }`,
  },
}
/** A download through `agent forward`; a file fetched over a libp2p stream; the same over bulk connections; an image layer pushed to an agent; a NAR read from its cache. */
const WORKLOADS = ['tunnel', 'stream', 'bulk', 'push', 'nar']

type Program = Pick<Bundle, 'entry' | 'env'>
/** Wall and CPU seconds per GB, and resident MB right after the run. Both agents are counted. */
type Cost = { wall: number; cpu: number; memory: number }
type Pair = { name: string; measure: () => Promise<Cost>; rounds: Cost[] }

export const bench: Bench = {
  name: 'tricks',
  question: 'How much more does a gigabyte cost without each performance trick?',
  minutesMax: 20,
  run,
}

async function run(report: Report, signal: AbortSignal): Promise<void> {
  using stack = new DisposableStack()
  const programs = new Map([['as shipped', await bundleWithout([], stack)]])
  for (const name of listOption('without') ?? Object.keys(TRICKS))
    programs.set(`without ${name}`, await bundleWithout(name.split('+'), stack))
  for (const entry of listOption('against') ?? [])
    programs.set(entry, { entry, env: { CACHE_DIRECTORY: dirname(entry) } })
  for (const workload of listOption('workloads') ?? WORKLOADS) {
    const [shipped, ...others] = await compare(workload, programs, signal)
    for (const kind of ['wall', 'cpu', 'memory'] as const) {
      const against = { what: 'as shipped', samples: shipped?.rounds.map((cost) => cost[kind]) ?? [] }
      for (const { name, rounds } of others) {
        const samples = rounds.map((cost) => cost[kind])
        report.result({ what: `${workload} ${name}, ${kind}`, samples, unit: kind === 'memory' ? 'MB' : 's', against })
        const ratios = samples.map((sample, round) => sample / (against.samples[round] ?? Number.NaN))
        const quartiles = [0.25, 0.75].map((share) => quantile(ratios, share).toFixed(2))
        report.progress(`quartiles of ${ratios.length} ratios: ${quartiles.join(' … ')}`)
      }
    }
  }
}

async function compare(workload: string, programs: Map<string, Program>, signal: AbortSignal): Promise<Pair[]> {
  if (!WORKLOADS.includes(workload)) throw new Error(`unknown workload: ${workload}`)
  await using stack = new AsyncDisposableStack()
  const user = stack.use(startForwardUser(undefined))
  const far = await stack.use(startForwardServer()).ask('listen', { bytes: RUN_BYTES })
  const flags = workload === 'stream' ? ['--lanes', 'off'] : []
  const pairs: Pair[] = []
  for (const [name, program] of programs) {
    const { offering, using: receiver, ports } = await startForwarding(far, signal, stack, { bundle: program, flags })
    let work = (): Promise<unknown> =>
      user.ask('download', { way: { host: '127.0.0.1', port: ports.bulk }, streams: 1, bytes: RUN_BYTES })
    if (workload === 'push') work = await pushTo(receiver)
    else if (workload === 'nar') work = await narFrom(receiver, signal)
    else if (workload !== 'tunnel') {
      const file = Readable.from([new Random(1).bytes(RUN_BYTES)])
      await offering.client.upload('upload', { type: 'file', name: 'file', network: 'home' }, file, signal)
      await until(async () => (await receiver.status()).artifacts.known > 0, { what: 'the file is announced' })
      work = () => Array.fromAsync(receiver.client.events('fetch', { ref: 'file' }, signal))
    }
    const measure = async () => {
      await receiver.client.post('gc', { all: true, dryRun: false }, signal)
      const before = cpuSecondsOf([offering.pid, receiver.pid])
      const wall = (await timed(work)) / 1_000
      const cpu = cpuSecondsOf([offering.pid, receiver.pid]) - before
      return {
        wall: wall / (RUN_BYTES / 1e9),
        cpu: cpu / (RUN_BYTES / 1e9),
        memory: rssBytesOf([offering.pid, receiver.pid]) / 1e6,
      }
    }
    // Warms up the compiler.
    await measure()
    await measure()
    pairs.push({ name, measure, rounds: [] })
  }
  for (let round = 0, endMs = performance.now() + MEASURE_MS; performance.now() < endMs; round++) {
    // Rotated, because the pair in the middle runs twice in a row.
    const order = [...pairs.slice(round % pairs.length), ...pairs.slice(0, round % pairs.length)]
    for (const { measure, rounds } of [...order, ...order.toReversed()]) {
      const { wall, cpu, memory } = await measure()
      const sum = rounds[round] ?? { wall: 0, cpu: 0, memory: 0 }
      rounds[round] = { wall: sum.wall + wall / 2, cpu: sum.cpu + cpu / 2, memory: sum.memory + memory / 2 }
    }
  }
  return pairs
}

async function narFrom(agent: RealAgent, signal: AbortSignal): Promise<() => Promise<unknown>> {
  const folder = mkdtempSync(join(agent.state, 'folder-'))
  writeFileSync(join(folder, 'file'), Buffer.alloc(RUN_BYTES, 7))
  const nar = await layoutNar(folder)
  const body = Buffer.concat(await Array.fromAsync(nar.read(0, nar.sizeBytes, signal)))
  const path = `/nix/store/${'0'.repeat(32)}-bench`
  const facts = { path, narHash: hash('sha256', body), narSize: body.byteLength, references: [] }
  const key = CacheKey.ephemeral('bench')
  await agent.client.post('trust', { key: key.publicKey.text })
  const narinfo = formatNarinfo({ ...facts, signatures: [key.sign(facts)] })
  const [, file] = /^URL: (.*)$/m.exec(narinfo) ?? []
  const cache = `${(await agent.status()).http}/nix`
  for (const [name, bytes] of [
    [file, body],
    [`${'0'.repeat(32)}.narinfo`, narinfo],
  ] as const) {
    const response = await fetch(`${cache}/in/home/${name}`, { method: 'PUT', body: bytes })
    if (!response.ok) throw new Error(`the push failed: ${await response.text()}`)
  }
  const url = `${cache}/${file}`
  return async () => execFileSync('curl', ['-fsS', '-o', '/dev/null', url])
}

async function pushTo(agent: RealAgent): Promise<() => Promise<void>> {
  const blobs = `${(await agent.status()).http}/v2/home/bench/blobs`
  const body = Buffer.alloc(RUN_BYTES, 7)
  const digest = `sha256:${hash('sha256', body)}`
  return async () => {
    const response = await fetch(`${blobs}/uploads/?digest=${digest}`, { method: 'POST', body })
    if (!response.ok) throw new Error(`the push failed: ${await response.text()}`)
    await fetch(`${blobs}/${digest}`, { method: 'DELETE' })
  }
}

/** @throws if an edit no longer applies, which would otherwise look like a trick that gains nothing */
async function bundleWithout(names: string[], stack: DisposableStack): Promise<Program> {
  const edited = new Map<string, string>()
  for (const name of names) {
    const trick = TRICKS[name]
    if (trick === undefined) throw new Error(`unknown trick: ${name}`)
    const path = join(ROOT, trick.file)
    const source = edited.get(path) ?? readFileSync(path, 'utf8')
    if (source.search(trick.from) < 0) throw new Error(`${trick.file} no longer contains ${trick.from}`)
    edited.set(path, source.replace(trick.from, trick.to))
  }
  const without: Plugin = {
    name: 'without',
    setup: (bundling) =>
      bundling.onLoad({ filter: /\.ts$/ }, ({ path }) => {
        const contents = edited.get(path)
        return contents === undefined ? undefined : { contents, loader: 'ts' }
      }),
  }
  const directory = mkdtempSync(join(tmpdir(), 'undernet-tricks-'))
  stack.defer(() => rmSync(directory, { recursive: true, force: true }))
  await bundle(join(directory, 'dist'), { plugins: [without] })
  // For koffi, which is not bundled.
  symlinkSync(join(ROOT, 'node_modules'), join(directory, 'node_modules'))
  return { entry: join(directory, 'dist', 'main.js'), env: { CACHE_DIRECTORY: directory } }
}
