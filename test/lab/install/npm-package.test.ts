/** Installing with npm, into an empty prefix. */
import { execFile, execFileSync } from 'node:child_process'
import { cpSync, existsSync, globSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { promisify } from 'node:util'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { install } from '../../../nix/node-modules.ts'
import { needs } from '../../support/needs.ts'
import { exchangeFile } from '../installed.ts'

describe('npm install --global', needs('git'), () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-npm-'))
  const at = (...names: string[]) => join(directory, ...names)
  const git = (...args: string[]) => execFileSync('git', args, { encoding: 'utf8' })
  // `npm test` passes its own settings on, which a user's shell does not have.
  const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith('npm_')))
  const npm = (cwd: string, ...args: string[]) =>
    promisify(execFile)('npm', [...args, '--prefer-offline', '--no-audit', '--no-fund'], { cwd, env })

  // A repository with the files as they are now, committed or not.
  beforeAll(() => {
    for (const file of git('ls-files', '--cached', '--others', '--exclude-standard', ':!test').split('\n'))
      if (existsSync(file)) cpSync(file, at('clone', file))
    const inClone = ['-C', at('clone'), '-c', 'user.name=test', '-c', 'user.email=test@example.org']
    for (const step of [
      ['init', '--quiet'],
      ['add', '.'],
      ['commit', '-m', 'All'],
    ])
      git(...inClone, ...step)
  })
  afterAll(() => rmSync(directory, { recursive: true, force: true }))

  it('installs from a git URL an agent that exchanges a file', async () => {
    await npm(directory, 'install', '--global', '--prefix', at('from-git'), `git+file://${at('clone')}`)
    await exchangeFile(at('from-git/bin/agent'))
  })

  it('installs from `npm pack` the bundle and its native code, with no registry', async () => {
    install(at('clone'), process.arch)
    await npm(at('clone'), 'pack', '--pack-destination', directory)
    const offline = ['--offline', '--cache', at('empty-cache')]
    await npm(directory, 'install', '--global', '--prefix', at('packed'), ...offline, ...globSync(at('*.tgz')))
    const contents = globSync(['*', 'node_modules/{@*/*,[!@]*}'], { cwd: at('packed/lib/node_modules/undernet') })
    expect(contents.sort()).toEqual([
      'LICENSE',
      'README.md',
      'dist',
      'node_modules',
      `node_modules/@koromix/koffi-linux-${process.arch}`,
      'node_modules/koffi',
      'package.json',
    ])
    await exchangeFile(at('packed/bin/agent'))
  })
})
