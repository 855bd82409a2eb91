/** Files that another user has put where a command looks, or that it would write for all to read. */
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { buildWithNix, isFlakeReference } from '../../agent/features/apps/build/nix.ts'
import { envFileIn } from '../../agent/features/apps/compose/environment.ts'
import { composeFilesIn } from '../../agent/features/apps/compose/names.ts'
import { mirroredRegistry, ociConf } from '../../agent/features/oci/client-conf.ts'

it('a project takes no files from a directory like /tmp', async () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-planted-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  for (const name of ['compose.yaml', 'compose.override.yaml', '.env']) writeFileSync(join(directory, name), '')
  expect(composeFilesIn(directory)).toHaveLength(2)
  chmodSync(directory, 0o1777)
  for (const find of [composeFilesIn, envFileIn]) expect(() => find(directory)).toThrow('any user can add files')
  for (const source of [directory, `path:${directory}#a`])
    await expect(buildWithNix(source, [], AbortSignal.abort())).rejects.toThrow('any user can add files')
})

it('a flake reference is told from a path by its form alone', () => {
  const sources = [
    'nixpkgs#hello',
    'github:a/b',
    'nixpkgs/nixos-24.05#hello',
    'sub/hello.nix#a',
    './nixpkgs#hello',
    'hello.nix#a',
    '.#a',
    'site',
  ]
  expect(sources.filter(isFlakeReference)).toEqual(sources.slice(0, 3))
})

it('containerd’s settings repeat no token', () => {
  const registry = mirroredRegistry('https://corp.example/a1b2c3d4e5f6a7b8c9d0?prefix=corp.example')
  expect(JSON.stringify(ociConf('containerd', 'http://127.0.0.1:7478', [registry]).files)).not.toContain('a1b2c3')
})
