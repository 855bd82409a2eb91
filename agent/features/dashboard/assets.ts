/** The page's script and style. From sources, they are bundled on first use; nix/build.ts replaces this file with the result. */
import { fileURLToPath } from 'node:url'
import { build } from 'esbuild'

export const [script, style] = await Promise.all([bundled('./page/page.tsx'), bundled('./page/style.css')])

async function bundled(entry: string): Promise<string> {
  const { outputFiles } = await build({
    entryPoints: [fileURLToPath(new URL(entry, import.meta.url))],
    bundle: true,
    minify: true,
    write: false,
    format: 'esm',
    // The tablet on the wall is rarely a new one.
    target: ['chrome100', 'firefox104', 'safari15.4'],
    tsconfigRaw: { compilerOptions: { jsx: 'react-jsx', jsxImportSource: 'preact' } },
    legalComments: 'none',
    logLevel: 'warning',
  })
  return outputFiles.map(({ text }) => text).join('')
}
