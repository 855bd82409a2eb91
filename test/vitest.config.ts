/**
 * The projects, in the order in which they run:
 *
 * 1. `unit`: the files of a worker share modules, since loading them took longer than most tests. `alone` runs beside it, isolated, because
 *    its files mock modules or change the process.
 * 2. `cluster` (several real agents) and `lab` (network namespaces, real Nix): several files at a time. `waiting` has those of their files that
 *    mostly wait for timers. CI runs it in a process of its own, beside all the others.
 * 3. `crowd`: one file at a time, since each needs the whole machine.
 *
 * Everything runs unless `--mode` selects less: `standard` for `npm test` and CI, `floods` for the rest (`npm run soak -- tests`), `quick` for `npm run test:quick`.
 */
import { globSync, readFileSync } from 'node:fs'
import { availableParallelism } from 'node:os'
import { resolve } from 'node:path'
import { defineConfig } from 'vitest/config'
import { needsReporter } from './support/needs-reporter.ts'
import { SOON_MS_MAX } from './support/waiting.ts'

// Debian keeps servers such as dnsmasq off the PATH of ordinary users.
process.env.PATH += ':/usr/sbin:/sbin'

const UNIT = ['test/{agent,nix,protocols}/**/*.test.ts', 'test/architecture.test.ts']
const ALONE = globSync(UNIT).filter((path) =>
  /vi\.mock\(|import \* as \w+ from '\.|process\.env\.PATH = |CpuBudget\.prototype|new PacedWork/.test(
    readFileSync(path, 'utf8'),
  ),
)
/** A Nix build whose builder was killed when other tests built with Nix, too. */
const CROWD = ['test/lab/install/nix-package.test.ts']
const WAITING = [
  'test/cluster/*/{failover,invented-volumes,lifecycle,locked-container,vpc}.test.ts',
  'test/lab/*/{agents-netns,damaged-host,nix-liars,projects,punch,revocation,stops,vpn}.test.ts',
]
/** Floods and crowds that show no feature which another file does not. */
const FLOODS = ['test/agent/engine/catalog/full-store.test.ts', 'test/lab/*/{mesh-thirty,small-world}.test.ts']
/** Unit tests with floods, crashes or other programs: a few files that take about half the time. */
const HEAVY = [
  'test/agent/engine/{catalog,credentials}/durability.test.ts',
  'test/agent/engine/catalog/{full-store,records,sync}.test.ts',
  'test/agent/engine/content/**/{bulk,gc,swarm,uploads,whole-blobs}.test.ts',
  'test/agent/tools/http/web-pages.test.ts',
  'test/agent/features/services/browser/client-hello.test.ts',
  'test/agent/engine/statements/statements.test.ts',
  'test/agent/engine/mesh/**/{gossipsub-intake,host,quic}.test.ts',
  'test/nix/module.test.ts',
  'test/protocols/soak.test.ts',
]
/** A test that takes longer hangs. The longest need two minutes on a 2 GHz core. */
const HANGS_MS = 600_000
/** One file per core, which keeps the cores four fifths busy. With more, the agents' own timeouts come nearer. */
const maxWorkers = availableParallelism()
const LEFT_OUT: Record<string, string[]> = { standard: FLOODS, quick: [...HEAVY, 'test/{cluster,lab}/**'] }

export default defineConfig(({ mode }) => {
  const floods = new Set(globSync(FLOODS))
  const files = (name: string, include: string[], exclude: string[] = []) => ({
    name,
    root: '.',
    testTimeout: HANGS_MS,
    hookTimeout: HANGS_MS,
    expect: { poll: { timeout: SOON_MS_MAX } },
    include: mode === 'floods' ? globSync(include).filter((path) => floods.has(path)) : include,
    exclude: [...exclude, ...(LEFT_OUT[mode] ?? [])],
  })
  const unit = {
    maxWorkers,
    sequence: { groupOrder: 0 },
    // Otherwise every process that a test starts strips types and compiles the same modules again.
    env: { NODE_COMPILE_CACHE: resolve('node_modules/.cache/compiled') },
  }
  const shared = {
    isolate: false,
    setupFiles: 'test/support/shared-worker.ts',
    // Node runs the sources as they are. Vite would turn each use of an import into the call of a getter.
    experimental: { viteModuleRunner: false, nodeLoader: false },
  }
  const agents = { globalSetup: 'test/support/shared-bundle.ts' }
  const parallel = { ...agents, maxWorkers, sequence: { groupOrder: 1 } }
  return {
    test: {
      reporters: ['default', needsReporter],
      projects: [
        { test: { ...files('unit', UNIT, ALONE), ...unit, ...shared } },
        { test: { ...files('alone', ALONE), ...unit } },
        { test: { ...files('crowd', CROWD), ...agents, fileParallelism: false, sequence: { groupOrder: 2 } } },
        { test: { ...files('cluster', ['test/cluster/**/*.test.ts'], [...CROWD, ...WAITING]), ...parallel } },
        { test: { ...files('lab', ['test/lab/**/*.test.ts'], [...CROWD, ...WAITING]), ...parallel } },
        { test: { ...files('waiting', WAITING), ...parallel } },
      ],
    },
  }
})
