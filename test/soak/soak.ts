/**
 * `npm run soak`: a million hostile inputs over every parser that a stranger reaches. `npm run soak -- 100000 42` gives the number and the
 * seed; a failure prints both and the input. Instead, `npm run soak -- tunnels` holds two thousand tunnels open (tunnels.ts), `-- versions` has
 * agents of two versions live in one network (versions.ts), `-- machines` boots three machines with the package on them
 * (machines.ts), and `-- install` two for `agent install` and its unit (install.ts). `-- upstreams` has an agent mirror a hostile
 * cache and registry for an hour (upstreams.ts), and `-- nix` runs the Nix tests with a newer Nix (nix.ts).
 * `-- tests` runs the floods that CI leaves out. `-- sandboxes` runs the manual's three sandboxes (sandboxes.ts).
 * `-- typed` follows the manual and --help on Debian 12 and 13 (typed.ts), and `-- run` runs containers on machines that boot (machines.ts).
 * `-- failover` pulls plugs and cuts links under an app (failover.ts). `-- full` runs the tests of many agents and many kills at full size.
 * `-- vpn` tries the VPN behind every pair of routers, and `-- wireguard` does so with the kernel's WireGuard (vpn.ts).
 * `-- dashboard` keeps the dashboard of a busy network open for an hour (dashboard.ts).
 * `-- moves` moves databases with their volumes while they commit (moves.ts), and `-- stops` shuts their machines down (stops.ts).
 * `-- project` redeploys a compose project under load, grows its volume and cuts its machine's power (project.ts).
 * `-- volumes` kills and cuts off the machines of a volume under SQLite and PostgreSQL (volumes.ts).
 * `-- limits` checks --memory and --cpu on Debian's kernel (limits.ts), and `-- nat` runs a compose file behind two NAT routers (nat.ts).
 * `-- volume-helper` installs the root helper for volumes on a machine that boots (volume-helper.ts), and `-- vpn-install` the one for the VPN
 * (vpn-install.ts).
 */
import { spawnSync } from 'node:child_process'
import { globSync } from 'node:fs'
import { styleText } from 'node:util'
import { median } from '../../bench/support/harness.ts'
import { parsers } from './parsers/parsers.ts'
import { type Soaked, soak } from './parsers/run.ts'

const INPUTS = 1_000_000
const SEED = 1
/** On a machine with other work the million takes longer than is worth waiting for. */
const MS_MAX = 10 * 60_000
const SHOWN_LENGTH_MAX = 10_000
const MB = 1024 * 1024

if (process.argv[2] === 'tunnels') {
  process.argv.splice(2, 1)
  await import('./tunnels.ts')
}
if (process.argv[2] === 'machines' || process.argv[2] === 'run') await import('./machines.ts')
if (process.argv[2] === 'upstreams') await import('./upstreams.ts')
if (process.argv[2] === 'typed') await import('./typed.ts')
if (process.argv[2] === 'sandboxes') await import('./sandboxes.ts')
if (process.argv[2] === 'failover') await import('./failover.ts')
if (process.argv[2] === 'tests') {
  const words = ['run', 'test:all', '--', '--mode', 'floods', ...process.argv.slice(3)]
  process.exit(spawnSync('npm', words, { stdio: 'inherit' }).status ?? 1)
}
if (process.argv[2] === 'full') {
  const names = ['many-agents', 'fleet', 'hostile', 'kill', 'content-kill', 'networks-kill']
  const files = globSync(`test/cluster/*/{${names.join()}}.test.ts`)
  const words = ['run', 'test:all', '--', '--no-file-parallelism', ...files]
  process.exit(spawnSync('npm', words, { env: { ...process.env, TEST_SIZE: 'full' }, stdio: 'inherit' }).status ?? 1)
}
if (process.argv[2] === 'vpn' || process.argv[2] === 'wireguard') await import('./vpn.ts')
if (process.argv[2] === 'dashboard') await import('./dashboard.ts')
if (process.argv[2] === 'stops') await import('./stops.ts')
if (process.argv[2] === 'project') await import('./project.ts')
if (process.argv[2] === 'moves') await import('./moves.ts')
if (process.argv[2] === 'volumes') await import('./volumes.ts')
if (process.argv[2] === 'limits') await import('./limits.ts')
if (process.argv[2] === 'nat') await import('./nat.ts')
if (process.argv[2] === 'volume-helper') await import('./volume-helper.ts')
if (process.argv[2] === 'vpn-install') await import('./vpn-install.ts')
if (process.argv[2] === 'nix') await import('./nix.ts')
if (process.argv[2] === 'install') await import('./install.ts')
if (process.argv[2] === 'versions') {
  process.argv.splice(2, 1)
  await import('./versions.ts')
}
const [inputs = INPUTS, seed = SEED] = process.argv.slice(2).map(Number)
if (!Number.isSafeInteger(inputs) || !Number.isSafeInteger(seed)) {
  process.stderr.write('usage: npm run soak -- [INPUTS] [SEED]\n')
  process.exit(2)
}
const startedMs = performance.now()
const soaked = await soak({
  parsers: parsers(seed),
  inputs,
  seed,
  msMax: MS_MAX,
  progress: (done) => print(`${done} inputs, ${megabytes(process.memoryUsage.rss())}`),
})
show(soaked, (performance.now() - startedMs) / 1_000)
process.exit(soaked.isBounded && soaked.failure === undefined ? 0 : 1)

function show({ done, tallies, warm, grown, isBounded, failure }: Soaked, seconds: number): void {
  const widest = Math.max(...tallies.map(({ name }) => name.length))
  const columns = [8, 8, 10, 12]
  const row = (first: string, ...rest: string[]) =>
    print([first.padEnd(widest), ...rest.map((one, at) => one.padStart(columns[at] ?? 0))].join('  '))
  row('parser', 'refused', 'taken', 'median us', 'slowest ms')
  for (const { name, refused, taken, us, slowestMs } of tallies)
    row(name, String(refused), String(taken), Math.round(median(us)).toString(), slowestMs.toFixed(1))
  const cut = done < inputs && failure === undefined ? ` (stopped after ${MS_MAX / 60_000} minutes)` : ''
  print(`${done} inputs of seed ${seed} in ${Math.round(seconds)} s${cut}: ${Math.round(done / seconds)} a second`)
  print(
    `resident ${megabytes(warm.residentBytes)} when warm, ${megabytes(grown.residentBytes)} more at the end; kept ${megabytes(warm.keptBytes)}, ${megabytes(grown.keptBytes)} more: ${isBounded ? 'bounded' : styleText('red', 'it grows')}`,
  )
  if (failure === undefined) return
  print(styleText('red', `input ${failure.nth} of seed ${seed}, ${failure.parser}: ${failure.what}`))
  print(failure.input.toString('hex').slice(0, SHOWN_LENGTH_MAX))
}

function megabytes(bytes: number): string {
  return `${(bytes / MB).toFixed(1)} MB`
}

function print(line: string): void {
  process.stdout.write(`${line}\n`)
}
