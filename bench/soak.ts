/**
 * `npm run soak`: a million hostile inputs over every parser that a stranger reaches. `npm run soak -- 100000 42` gives the number and the
 * seed; a failure prints both and the input. Instead, `npm run soak -- tunnels` holds two thousand tunnels open (soak-tunnels.ts), `-- versions` has
 * agents of two versions live in one network (soak-versions.ts), `-- machines` boots three machines with the package on them
 * (soak-machines.ts), and `-- install` two for `agent install` and its unit (soak-install.ts). `-- upstreams` has an agent mirror a hostile
 * cache and registry for an hour (soak-upstreams.ts), and `-- nix` runs the Nix tests with a newer Nix (soak-nix.ts).
 * `-- tests` runs the floods that CI leaves out. `-- sandboxes` runs the manual's three sandboxes (soak-sandboxes.ts).
 * `-- typed` follows the manual and --help on Debian 12 and 13 (soak-typed.ts), and `-- run` runs containers on machines that boot (soak-machines.ts).
 * `-- failover` pulls plugs and cuts links under an app (soak-failover.ts). `-- full` runs the tests of many agents and many kills at full size.
 * `-- vpn` tries the VPN behind every pair of routers, and `-- wireguard` does so with the kernel's WireGuard (soak-vpn.ts).
 * `-- dashboard` keeps the dashboard of a busy network open for an hour (soak-dashboard.ts).
 * `-- moves` moves databases with their volumes while they commit (soak-moves.ts), and `-- stops` shuts their machines down (soak-stops.ts).
 * `-- project` redeploys a compose project under load, grows its volume and cuts its machine's power (soak-project.ts).
 * `-- volumes` kills and cuts off the machines of a volume under SQLite and PostgreSQL (soak-volumes.ts).
 * `-- limits` checks --memory and --cpu on Debian's kernel (soak-limits.ts), and `-- nat` runs a compose file behind two NAT routers (soak-nat.ts).
 * `-- volume-helper` installs the root helper for volumes on a machine that boots (soak-volume-helper.ts), and `-- vpn-install` the one for the VPN
 * (soak-vpn-install.ts).
 */
import { spawnSync } from 'node:child_process'
import { styleText } from 'node:util'
import { median } from './harness.ts'
import { parsers } from './soak-parsers.ts'
import { type Soaked, soak } from './soak-run.ts'

const INPUTS = 1_000_000
const SEED = 1
/** On a machine with other work the million takes longer than is worth waiting for. */
const MS_MAX = 10 * 60_000
const SHOWN_LENGTH_MAX = 10_000
const MB = 1024 * 1024

if (process.argv[2] === 'tunnels') {
  process.argv.splice(2, 1)
  await import('./soak-tunnels.ts')
}
if (process.argv[2] === 'machines' || process.argv[2] === 'run') await import('./soak-machines.ts')
if (process.argv[2] === 'upstreams') await import('./soak-upstreams.ts')
if (process.argv[2] === 'typed') await import('./soak-typed.ts')
if (process.argv[2] === 'sandboxes') await import('./soak-sandboxes.ts')
if (process.argv[2] === 'failover') await import('./soak-failover.ts')
if (process.argv[2] === 'tests') {
  const words = ['run', 'test:all', '--', '--mode', 'floods', ...process.argv.slice(3)]
  process.exit(spawnSync('npm', words, { stdio: 'inherit' }).status ?? 1)
}
if (process.argv[2] === 'full') {
  const names = ['many-agents', 'fleet', 'hostile', 'kill', 'content-kill', 'networks-kill']
  const files = names.map((one) => `cluster/${one}.test`)
  const words = ['run', 'test:all', '--', '--no-file-parallelism', ...files]
  process.exit(spawnSync('npm', words, { env: { ...process.env, TEST_SIZE: 'full' }, stdio: 'inherit' }).status ?? 1)
}
if (process.argv[2] === 'vpn' || process.argv[2] === 'wireguard') await import('./soak-vpn.ts')
if (process.argv[2] === 'dashboard') await import('./soak-dashboard.ts')
if (process.argv[2] === 'stops') await import('./soak-stops.ts')
if (process.argv[2] === 'project') await import('./soak-project.ts')
if (process.argv[2] === 'moves') await import('./soak-moves.ts')
if (process.argv[2] === 'volumes') await import('./soak-volumes.ts')
if (process.argv[2] === 'limits') await import('./soak-limits.ts')
if (process.argv[2] === 'nat') await import('./soak-nat.ts')
if (process.argv[2] === 'volume-helper') await import('./soak-volume-helper.ts')
if (process.argv[2] === 'vpn-install') await import('./soak-vpn-install.ts')
if (process.argv[2] === 'nix') await import('./soak-nix.ts')
if (process.argv[2] === 'install') await import('./soak-install.ts')
if (process.argv[2] === 'versions') {
  process.argv.splice(2, 1)
  await import('./soak-versions.ts')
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
