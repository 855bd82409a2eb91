/**
 * `npm run soak -- upstreams [SECONDS] [PAUSE_MS]`: hostile HTTP servers.
 *
 * First the agent's client alone reads responses of every framing and encoding, closed
 * or reset at every byte. Then a real agent mirrors a cache and a registry that close, reset, stall and lie at random places. It must stay alive,
 * never serve wrong bytes, and not grow during the second half.
 */
import { hash, randomBytes, randomInt } from 'node:crypto'
import type { Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { gzipSync, zstdCompressSync } from 'node:zlib'
import { formatNarinfo } from '../../agent/features/nix/formats/narinfo.ts'
import { encodeNix32 } from '../../agent/features/nix/formats/nix32.ts'
import { CacheKey } from '../../agent/features/nix/formats/signing.ts'
import type { NixConfView } from '../../agent/features/nix/schemas.ts'
import { send } from '../../agent/tools/http/outbound.ts'
import { median } from '../../bench/support/harness.ts'
import { Random } from '../../bench/support/random.ts'
import { Bundle, RealAgent } from '../support/agents.ts'
import { rawResponse, rawServer, SHAPES, type Shape } from '../support/raw-http.ts'

const SECONDS = 3_600
/** Between the requests of each client, so that an hour costs little CPU. 0 is full speed. */
const PAUSE_MS = 1_000
const MB = 1024 * 1024
/** Garbage that V8 has not collected, and bounded caches that are still filling. */
const GROWTH_BYTES_MAX = 48 * MB
const NAR_CLIENTS = 6
/** Longer than all of the agent's own timeouts for one fault. */
const REQUEST_MS_MAX = 60_000
/** Stalls are rare because each blocks a client for 20 s. */
const STALL_ONE_IN = 300
const NAR_START = Buffer.from('\r\0\0\0\0\0\0\0nix-archive-1')
const COMPRESSIONS = Object.entries({ none: (bytes: Buffer) => bytes, zstd: zstdCompressSync, gzip: gzipSync })
const MANIFEST_TYPE = 'application/vnd.oci.image.manifest.v1+json'
const FAULTS: ((socket: Socket, before: Buffer, after: Buffer) => unknown)[] = [
  (socket, before) => socket.end(before),
  (socket, before) => socket.write(before, () => socket.destroyed || socket.resetAndDestroy()),
  (socket, before, after) => socket.end(Buffer.concat([before, randomBytes(8), after])),
  (socket, before, after) => socket.end(Buffer.concat([before, after, before])),
]

const [seconds = SECONDS, pauseMs = PAUSE_MS] = process.argv.slice(3).map(Number)
const random = new Random(1)
const key = CacheKey.ephemeral('hostile')
/** By path. A file misbehaves once, so that the circuit breakers rarely end the test. */
const files = new Map<string, { content: Buffer; isHostile: boolean }>()
const counts = { faults: 0, paths: 0, layers: 0, refused: 0, wrong: 0, hung: 0 }

console.log(`${await cutEverywhere()} responses cut at every byte`)
await using stack = new AsyncDisposableStack()
const { url } = stack.use(await rawServer(answer))
const { entry, env } = stack.use(await Bundle.build())
const flags = ['--no-open', '--quota', '256MiB', '--trusted-keys', key.publicKey.text]
flags.push('--upstreams', url.origin, '--registries', `${url.origin}?prefix=hostile.test`)
const agent = stack.use(await RealAgent.start({ name: 'mirror', entry, env, flags }))
const base = (await agent.client.get<NixConfView>('nix-conf')).url
const endMs = performance.now() + seconds * 1_000
const resident: number[] = []
await Promise.all([
  ...Array.from({ length: NAR_CLIENTS }, (_, nth) => repeat(() => pullPath(nth === 0))),
  repeat(pullImage),
  repeat(pullImage),
  repeat(() => delay(250, resident.push(agent.rssBytes))),
])
const quarters = [0, 1, 2, 3].map((nth) =>
  median(resident.slice((nth * resident.length) / 4, ((nth + 1) * resident.length) / 4)),
)
const isFlat = (quarters[3] ?? 0) - (quarters[1] ?? 0) < GROWTH_BYTES_MAX
console.log(
  Object.entries(counts)
    .map(([what, count]) => `${count} ${what}`)
    .join(', '),
)
console.log(
  `MB in each quarter: ${quarters.map((bytes) => Math.round(bytes / MB)).join(', ')}: ${isFlat ? 'flat' : 'it grows'}`,
)
console.log(agent.isGone ? `the agent died:\n${agent.log.slice(-30).join('\n')}` : 'alive')
const hasServed = counts.paths > 0 && counts.layers > 0 && counts.wrong + counts.hung === 0
process.exitCode = !agent.isGone && isFlat && hasServed ? 0 : 1
await stack.disposeAsync()
process.exit()

async function cutEverywhere(): Promise<number> {
  let [count, respond] = [0, (_socket: Socket): unknown => undefined]
  using server = await rawServer((socket) => respond(socket))
  for (const bytes of SHAPES.map((shape) => rawResponse(randomBytes(40), shape)))
    for (const fault of FAULTS)
      for (let at = 0; at <= bytes.byteLength; at++, count++) {
        respond = (socket) => fault(socket, bytes.subarray(0, at), bytes.subarray(at))
        await get(server.url)
      }
  return count
}

function answer(socket: Socket, path: string, request: string): unknown {
  const file = files.get(path)
  if (file === undefined) return socket.end('HTTP/1.0 404 Not Found\r\n\r\n')
  const isHead = request.startsWith('HEAD')
  const shape: Shape = isHead ? { framing: 'close', encoding: 'identity' } : random.pick(SHAPES)
  const bytes = rawResponse(file.content, shape, [`content-type: ${MANIFEST_TYPE}`])
  if (isHead) return socket.end(bytes.subarray(0, -file.content.byteLength))
  if (!file.isHostile) return shape.framing === 'keep-alive' ? socket.write(bytes) : socket.end(bytes)
  file.isHostile = false
  counts.faults++
  const at = randomInt(random.oneIn(4) ? 150 : bytes.byteLength)
  if (random.oneIn(STALL_ONE_IN)) return socket.write(bytes.subarray(0, at))
  return random.pick(FAULTS)(socket, bytes.subarray(0, at), bytes.subarray(at))
}

async function repeat(work: () => Promise<unknown>): Promise<void> {
  while (performance.now() < endMs && !agent.isGone) await Promise.all([work(), delay(pauseMs)])
}

async function pullPath(hasHostileNarinfos: boolean): Promise<void> {
  const nar = Buffer.concat([NAR_START, someBytes()])
  const hashPart = encodeNix32(randomBytes(20))
  const facts = {
    path: `/nix/store/${hashPart}-soak`,
    narHash: hash('sha256', nar),
    narSize: nar.byteLength,
    references: [],
  }
  const [compression, compress] = random.pick(COMPRESSIONS)
  const narinfo = formatNarinfo({ ...facts, signatures: [key.sign(facts)] }).replace(
    'Compression: none',
    `Compression: ${compression}`,
  )
  const [, file] = /^URL: (.*)$/m.exec(narinfo) ?? []
  using _narinfo = offer(`/${hashPart}.narinfo`, Buffer.from(narinfo), hasHostileNarinfos && random.oneIn(2))
  using _nar = offer(`/${file}`, compress(nar), true)
  await get(new URL(`/nix/${hashPart}.narinfo`, base))
  await pull(`/nix/${file}`, nar, 'paths')
}

async function pullImage(): Promise<void> {
  const layer = someBytes()
  const config = {
    mediaType: 'application/octet-stream',
    digest: `sha256:${hash('sha256', layer)}`,
    size: layer.byteLength,
  }
  const manifest = Buffer.from(JSON.stringify({ schemaVersion: 2, mediaType: MANIFEST_TYPE, config, layers: [config] }))
  const path = `app/manifests/sha256:${hash('sha256', manifest)}`
  using _manifest = offer(`/v2/${path}`, manifest, random.oneIn(4))
  using _layer = offer(`/v2/app/blobs/${config.digest}`, layer, true)
  await get(new URL(`/v2/hostile.test/${path}`, base))
  await pull(`/v2/hostile.test/app/blobs/${config.digest}`, layer, 'layers')
}

async function pull(path: string, expected: Buffer, kind: 'paths' | 'layers'): Promise<void> {
  const bytes = await get(new URL(path, base))
  counts[bytes === undefined ? 'refused' : bytes.equals(expected) ? kind : 'wrong']++
}

/** Undefined unless the response is complete and successful. */
async function get(target: URL): Promise<Buffer | undefined> {
  const signal = AbortSignal.timeout(REQUEST_MS_MAX)
  try {
    const response = await send(target, { signal, quietMs: 2 * REQUEST_MS_MAX })
    const bytes = await response.whole(2 * MB)
    return response.ok ? bytes : undefined
  } catch {
    if (signal.aborted) counts.hung++
    return undefined
  }
}

function offer(path: string, content: Buffer, isHostile: boolean): Disposable {
  files.set(path, { content, isHostile })
  return { [Symbol.dispose]: () => void files.delete(path) }
}

/** Some are large enough for the reader to fall behind. */
function someBytes(): Buffer {
  return randomBytes(100 + randomInt(random.oneIn(4) ? MB : 1_000))
}
