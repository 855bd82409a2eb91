/**
 * Fetches the agent's build and runtime npm packages for the Nix package, which needs the hash of every download in advance.
 *
 *   node nix/node-modules.ts OUT SYSTEM     installs them into OUT, for x86_64-linux or aarch64-linux; run by package.nix
 *   npm run node-modules                    writes the hashes of both into node-modules.json: after each change of dependencies;
 *                                           also removes `engines` from the lock file
 *
 * The nixpkgs helpers (importNpmLock, fetchNpmDeps) need each package's URL in the lock file. Ours has none, so that npm can use any
 * registry. Downloads are verified against the lock file's hashes, and no package scripts run. The output contains only the packages' own
 * files, so it is the same for all npm versions.
 *
 * Omits `node`, which Nix provides, and packages that only tests and checks need: a third of the packages, in a twentieth of the bytes.
 */
import { execFileSync } from 'node:child_process'
import { createHash } from 'node:crypto'
import { mkdirSync, mkdtempSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join, resolve } from 'node:path'
import { fileURLToPath } from 'node:url'
import { layoutNar } from '../protocols/nar/write.ts'

/** npm's name for each Nix system. */
const SYSTEMS: Readonly<Record<string, string>> = { 'x86_64-linux': 'x64', 'aarch64-linux': 'arm64' }
/** The development dependencies that the build does not need. Node comes from nixpkgs, and the others are for tests and checks. */
const UNNEEDED =
  /^(?:node|@biomejs\/.*|@grpc\/.*|@types\/.*|axe-core|fast-check|knip|oxlint.*|playwright-core|protobufjs|typescript|vitest)$/

const root = fileURLToPath(new URL('..', import.meta.url))
const HASHES_FILE = join(root, 'nix', 'node-modules.json')

type Dependencies = Readonly<Record<string, string>>
type Manifest = { name: string; version: string; dependencies: Dependencies; devDependencies: Dependencies }
type LockEntry = {
  integrity?: string
  engines?: unknown
  dev?: true
  devOptional?: true
  dependencies?: Dependencies
  optionalDependencies?: Dependencies
  peerDependencies?: Dependencies
}
type Lock = { packages: Record<string, LockEntry>; lockfileVersion: number }
type Hashes = { lock: string } & Record<string, string>

/** package.json and package-lock.json, without unneeded packages. */
export function neededPackages(): { manifest: string; lock: string } {
  const { name, version, dependencies, devDependencies } = readJson<Manifest>('package.json')
  const { packages, lockfileVersion } = readJson<Lock>('package-lock.json')
  const bundled = Object.entries(devDependencies).filter(([one]) => !UNNEEDED.test(one))
  const manifest = { name, version, dependencies: { ...dependencies, ...Object.fromEntries(bundled) } }
  const needed = new Map<string, LockEntry>()
  const visit = (at: string, locked: LockEntry) => {
    // Otherwise NODE_ENV=production would leave out what the bundle is made of.
    const { dev, devOptional, ...entry } = promised(packages, at, locked)
    needed.set(at, entry)
    for (const dependency of namesIn(entry)) {
      const found = placeOf(packages, at, dependency)
      if (found !== undefined && !needed.has(found)) visit(found, packages[found] as LockEntry)
    }
  }
  visit('', manifest)
  const sorted = Object.fromEntries([...needed].sort(([a], [b]) => (a < b ? -1 : 1)))
  return { manifest: json(manifest), lock: json({ name, version, lockfileVersion, requires: true, packages: sorted }) }
}

/** Identifies the dependencies that node-modules.json was generated for, ignoring the agent's version. */
export function lockDigest(): string {
  const { packages } = JSON.parse(neededPackages().lock) as Lock
  const { '': own, ...others } = packages
  return sha256(JSON.stringify([own?.dependencies, others]))
}

/**
 * npm compares `engines` with the Node that runs npm, although everything here runs on the one in node_modules. With an older system Node it
 * prints pages of warnings, and silently omits optional packages such as the native code of the test runner.
 */
export function lockWithoutEngines(): string {
  const lock = readJson<Lock>('package-lock.json')
  for (const entry of Object.values(lock.packages)) delete entry.engines
  return json(lock)
}

/** The hashes that Nix reads. */
export function recordedHashes(): Hashes {
  return JSON.parse(readFileSync(HASHES_FILE, 'utf8')) as Hashes
}

function cpuOf(system: string): string {
  const cpu = SYSTEMS[system]
  if (cpu === undefined) throw new Error(`${system} is not one of ${Object.keys(SYSTEMS).join(', ')}`)
  return cpu
}

/** Puts the packages that the build needs into a directory's new folder node_modules. */
export function install(out: string, cpu: string): void {
  const { manifest, lock } = neededPackages()
  mkdirSync(out, { recursive: true })
  const directory = mkdtempSync(join(dirname(out), '.npm-'))
  try {
    writeFileSync(join(directory, 'package.json'), manifest)
    writeFileSync(join(directory, 'package-lock.json'), lock)
    const target = [`--cpu=${cpu}`, '--os=linux', '--libc=glibc']
    const quiet = ['--no-audit', '--no-fund', '--no-update-notifier', '--no-progress', '--loglevel=error']
    const words = ['ci', '--no-global', '--ignore-scripts', '--no-bin-links', '--prefer-offline', ...target, ...quiet]
    execFileSync('npm', words, { cwd: directory, stdio: ['ignore', 'inherit', 'inherit'] })
    // npm's own bookkeeping.
    rmSync(join(directory, 'node_modules', '.package-lock.json'), { force: true })
    renameSync(join(directory, 'node_modules'), join(out, 'node_modules'))
  } finally {
    rmSync(directory, { recursive: true, force: true })
  }
}

/** A directory's NAR hash, in Nix's notation. */
async function narHash(path: string): Promise<string> {
  const layout = await layoutNar(path)
  const hash = createHash('sha256')
  for await (const chunk of layout.read(0, layout.sizeBytes, new AbortController().signal)) hash.update(chunk)
  return `sha256-${hash.digest('base64')}`
}

async function writeHashes(): Promise<void> {
  writeFileSync(join(root, 'package-lock.json'), lockWithoutEngines())
  const hashes: Hashes = { lock: lockDigest() }
  for (const system of Object.keys(SYSTEMS)) {
    const directory = mkdtempSync(join(tmpdir(), 'undernet-modules-'))
    try {
      install(join(directory, 'out'), cpuOf(system))
      hashes[system] = await narHash(join(directory, 'out'))
      process.stdout.write(`${system} ${hashes[system]}\n`)
    } finally {
      rmSync(directory, { recursive: true, force: true })
    }
  }
  writeFileSync(HASHES_FILE, json(hashes))
}

/**
 * Omits optional packages without a hash in the lock file, which are for platforms that have never been installed. Their content
 * cannot be pinned for Nix, and their dependents work without them.
 */
function promised(packages: Lock['packages'], at: string, entry: LockEntry): LockEntry {
  const { optionalDependencies = {} } = entry
  const known = Object.entries(optionalDependencies).filter(([name]) => {
    const place = placeOf(packages, at, name)
    return place !== undefined && packages[place]?.integrity !== undefined
  })
  return entry.optionalDependencies ? { ...entry, optionalDependencies: Object.fromEntries(known) } : entry
}

function namesIn({ dependencies, optionalDependencies, peerDependencies }: LockEntry): string[] {
  return Object.keys({ ...dependencies, ...optionalDependencies, ...peerDependencies })
}

/** Where Node finds a package from another one: the nearest node_modules upwards. */
function placeOf(packages: Lock['packages'], from: string, name: string): string | undefined {
  for (let at = from; ; at = at.slice(0, Math.max(0, at.lastIndexOf('/node_modules/')))) {
    const place = `${at === '' ? '' : `${at}/`}node_modules/${name}`
    if (packages[place] !== undefined) return place
    if (at === '') return undefined
  }
}

function readJson<T>(file: string): T {
  return JSON.parse(readFileSync(join(root, file), 'utf8')) as T
}

function json(value: object): string {
  return `${JSON.stringify(value, undefined, 2)}\n`
}

function sha256(text: string): string {
  return createHash('sha256').update(text).digest('hex')
}

if (import.meta.main) {
  const [out, system] = process.argv.slice(2)
  if (out === undefined || system === undefined) await writeHashes()
  else install(resolve(out), cpuOf(system))
}
