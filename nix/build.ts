/**
 * `npm run build`: bundles the agent as plain JavaScript in dist/, or in a given new directory. The entry points are main.js, the daemon's worker
 * threads, the containers' gateway, the server of an open volume, and a helper process that root starts. The daemon and the heavier commands are separate chunks, loaded on demand.
 *
 * koffi is not bundled, because its native code must stay next to its own files. QUIC's native code is copied next to main.js for the
 * installed platforms; without it the agent uses TCP only. The output is reproducible.
 */
import { chmodSync, copyFileSync, globSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { basename, dirname, join, resolve } from 'node:path'
import { fileURLToPath, pathToFileURL } from 'node:url'
import { build, type Metafile, type Plugin } from 'esbuild'

const root = fileURLToPath(new URL('..', import.meta.url))

/**
 * CommonJS packages inside an ES module call `require` for Node's builtins and native code. Some also try optional packages, which Node would look
 * for in every directory above the bundle, where another user may have planted one.
 */
const REQUIRE = [
  `import { createRequire as __createRequire, isBuiltin as __isBuiltin } from 'node:module';`,
  'const require = (name) => {',
  `if (__isBuiltin(name) || name.startsWith('./')) return __createRequire(import.meta.url)(name);`,
  `throw new Error(name + ' is not in the bundle') };`,
].join(' ')

/**
 * Unused parts of dependencies, and one large table of numbers that is needed once an hour. Together they are a fifth of the bundle, which
 * would be parsed at each start and kept in memory (8 MB where nothing is compiled yet).
 */
const REPLACED: readonly (readonly [file: RegExp, contents: (path: string) => string | Promise<string>])[] = [
  // Error messages in fifty languages. English has its own file.
  [/\/zod\/v4\/locales\/index\.js$/, () => `export { default as en } from './en.js'`],
  // See agent/tools/http/schemaless.ts.
  [/\/@fastify\/ajv-compiler\/index\.js$/, () => 'module.exports = undefined'],
  [/\/@fastify\/fast-json-stringify-compiler\/index\.js$/, () => 'module.exports = undefined'],
  [
    /\/kad-dht\/dist\/src\/routing-table\/generated-prefix-list\.js$/,
    async (path) => packed(((await import(pathToFileURL(path).href)) as { default: number[] }).default),
  ],
]

/** Replaces those files. The build fails if a library no longer has one. */
const lean: Plugin = {
  name: 'lean',
  setup(bundling) {
    const unseen = new Set(REPLACED.map(([file]) => file))
    for (const [filter, contents] of REPLACED)
      bundling.onLoad({ filter }, async ({ path }) => {
        unseen.delete(filter)
        return { contents: await contents(path), resolveDir: dirname(path) }
      })
    bundling.onEnd(() => ({ errors: [...unseen].map((file) => ({ text: `no bundled file matches ${file}` })) }))
  },
}

/** A module with the same numbers as text, three bytes each, unpacked on access. */
function packed(numbers: readonly number[]): string {
  const bytes = Buffer.alloc(numbers.length * 3)
  for (const [nth, number] of numbers.entries()) bytes.writeUIntLE(number, nth * 3, 3)
  return `
    let bytes
    const unpack = () => Buffer.from('${bytes.toString('base64')}', 'base64')
    export default new Proxy([], { get: (_, nth) => (bytes ??= unpack()).readUIntLE(nth * 3, 3) })
  `
}

/** The dashboard's script and style, already bundled for the browser. */
const page: Plugin = {
  name: 'page',
  setup(bundling) {
    bundling.onLoad({ filter: /\/agent\/features\/dashboard\/assets\.ts$/ }, async () => {
      const { script, style } = await import('../agent/features/dashboard/assets.ts')
      return { contents: `export const [script, style] = ${JSON.stringify([script, style])}` }
    })
  },
}

/** Overrides the version from package.json in the bundle. */
function released(version: string): Plugin {
  return {
    name: 'released',
    setup(bundling) {
      bundling.onLoad({ filter: /\/package\.json$/ }, ({ path }) => {
        if (path !== join(root, 'package.json')) return undefined
        return { contents: JSON.stringify({ ...JSON.parse(readFileSync(path, 'utf8')), version }), loader: 'json' }
      })
    },
  }
}

/** Writes the bundle into a directory and returns its inputs. */
export async function bundle(
  outdir: string,
  { version, plugins = [] }: { version?: string; plugins?: Plugin[] } = {},
): Promise<Metafile> {
  const { metafile } = await build({
    absWorkingDir: root,
    // The others are started by file name: see agent/engine/content/bulk/workers.ts, agent/engine/mesh/transports/quic-thread.ts,
    // agent/features/apps/vpc/gateway.ts, agent/features/apps/logs/keeper.ts, agent/features/volumes/open/command.ts and agent/system/helpers/state/state-work.ts.
    entryPoints: {
      main: 'agent/main.ts',
      'bulk-worker': 'agent/engine/content/bulk/bulk-worker.ts',
      'quic-worker': 'agent/engine/mesh/transports/quic-worker.ts',
      'update-process': 'agent/features/apps/files/update-process.ts',
      'gateway-process': 'agent/features/apps/vpc/gateway/gateway-process.ts',
      'keeper-process': 'agent/features/apps/logs/keeper/keeper-process.ts',
      'mount-process': 'agent/features/volumes/open/mount-process.ts',
      'state-process': 'agent/system/helpers/state/state-process.ts',
    },
    outdir,
    bundle: true,
    splitting: true,
    format: 'esm',
    platform: 'node',
    target: 'node26',
    minify: true,
    // Class names appear in errors and logs.
    keepNames: true,
    legalComments: 'none',
    external: ['koffi'],
    plugins: [lean, page, ...plugins, ...(version === undefined ? [] : [released(version)])],
    banner: { js: REQUIRE },
    metafile: true,
    logLevel: 'warning',
  })
  chmodSync(join(outdir, 'main.js'), 0o755)
  // Without a declared module type, Node parses each file twice.
  writeFileSync(join(outdir, 'package.json'), `${JSON.stringify({ type: 'module' })}\n`)
  // The package first looks next to its own chunk.
  for (const file of globSync('node_modules/@chainsafe/libp2p-quic-*/*.node', { cwd: root }))
    copyFileSync(join(root, file), join(outdir, basename(file)))
  return metafile
}

if (import.meta.main) {
  const outdir = resolve(process.argv[2] ?? join(root, 'dist'))
  if (process.argv[2] === undefined) rmSync(outdir, { recursive: true, force: true })
  const { outputs } = await bundle(outdir)
  const sizes = Object.values(outputs).map(({ bytes }) => bytes)
  const totalBytes = sizes.reduce((sum, bytes) => sum + bytes, 0)
  process.stdout.write(
    `${join(outdir, 'main.js')} and ${sizes.length - 1} chunks, ${Math.round(totalBytes / 1024)} KiB\n`,
  )
}
