/** Files that another user has put where a command looks, or that it would write for all to read. */
import { chmodSync, chownSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { isFlakeReference } from '../../agent/build/nix.ts'
import { envFileIn } from '../../agent/compose/files.ts'
import { composeFilesIn } from '../../agent/compose/names.ts'
import { mirroredRegistry, ociConf } from '../../agent/oci/client-conf.ts'
import { needs } from '../needs.ts'

it('a compose project takes no file of another user’s from a directory like /tmp', needs('root'), () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-planted-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  for (const name of ['compose.yaml', 'compose.override.yaml', '.env']) writeFileSync(join(directory, name), '')
  for (const name of ['compose.override.yaml', '.env']) chownSync(join(directory, name), 65_534, 0)
  expect(composeFilesIn(directory)).toHaveLength(2)
  chmodSync(directory, 0o1777)
  for (const find of [composeFilesIn, envFileIn]) expect(() => find(directory)).toThrow('belongs to another user')
})

it('a flake reference is told from a path by its form alone', () => {
  const sources = ['nixpkgs#hello', 'github:a/b', './nixpkgs#hello', 'hello.nix#a', '.#a', 'site']
  expect(sources.filter(isFlakeReference)).toEqual(['nixpkgs#hello', 'github:a/b'])
})

it('containerd’s settings repeat no token', () => {
  const registry = mirroredRegistry('https://corp.example/a1b2c3d4e5f6a7b8c9d0?prefix=corp.example')
  expect(JSON.stringify(ociConf('containerd', 'http://127.0.0.1:7478', [registry]).files)).not.toContain('a1b2c3')
})
