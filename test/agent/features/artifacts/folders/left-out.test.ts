/** What `agent publish` leaves out of a folder. */
import { execFileSync } from 'node:child_process'
import { generateKeyPairSync } from 'node:crypto'
import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { describe, expect, it, onTestFinished } from 'vitest'
import { Directory } from '../../../../../agent/features/artifacts/folders/commands/directory.ts'
import { Exclusions } from '../../../../../agent/features/artifacts/folders/commands/left-out.ts'
import { listFolder } from '../../../../../agent/features/artifacts/folders/commands/scan.ts'
import { pathText } from '../../../../../protocols/artifact/tree.ts'

const KEY = generateKeyPairSync('ed25519').privateKey.export({ type: 'pkcs8', format: 'pem' }).toString()
const empty = (names: string) => Object.fromEntries(names.split(' ').map((name) => [name, '']))

function folderOf(files: Record<string, string | Buffer>): string {
  const folder = mkdtempSync(join(tmpdir(), 'undernet-left-out-'))
  onTestFinished(() => rmSync(folder, { recursive: true }))
  for (const [name, content] of Object.entries(files)) {
    mkdirSync(dirname(join(folder, name)), { recursive: true })
    writeFileSync(join(folder, name), content)
  }
  return folder
}

/** Without the ignore files. */
async function published(folder: string, exclusions = new Exclusions()): Promise<string[]> {
  using root = new Directory(folder)
  const { found } = await listFolder(root, { exclusions })
  return found.flatMap(({ path, stats }) => (stats.isFile() && !path.endsWith('ignore') ? pathText(path) : []))
}

describe('secrets', () => {
  const secrets = {
    ...empty('.env .env.production app/prod.env .git/config sub/.git .ssh/id_ed25519 tls/server.key .aws/credentials'),
    deploy: KEY,
    'both.pem': `-----BEGIN CERTIFICATE-----\nabc\n-----END CERTIFICATE-----\n${KEY.replaceAll('\n', '\r\n')}`,
    'account.json': JSON.stringify({ private_key: KEY }),
  }
  const harmless = {
    ...empty('.env.example .github/ci.yml .ssh/id_ed25519.pub environment'),
    'manual.md': 'A key begins with\n-----BEGIN PRIVATE KEY-----\nand so on.',
    'talk.key': Buffer.alloc(100_000),
  }

  it('are left out unless they are asked for', async () => {
    const folder = folderOf({ ...secrets, ...harmless })
    expect(await published(folder)).toEqual(Object.keys(harmless).sort())
    const all = Object.keys({ ...secrets, ...harmless }).sort()
    expect(await published(folder, new Exclusions({ withSecrets: true }))).toEqual(all)
  })

  it('come back only by name, and not through .gitignore', async () => {
    expect(await published(folderOf({ ...secrets, '.undernetignore': '!*\n!.env\n!/deploy' }))).toEqual([
      '.env',
      'deploy',
    ])
    expect(await published(folderOf({ ...secrets, '.gitignore': '!.env' }))).toEqual([])
  })

  it('are noticed in a file that was harmless at the last scan', async () => {
    const [folder, exclusions] = [folderOf({ notes: 'nothing' }), new Exclusions()]
    expect(await published(folder, exclusions)).toEqual(['notes'])
    writeFileSync(join(folder, 'notes'), KEY)
    expect(await published(folder, exclusions)).toEqual([])
  })
})

describe('an ignore file', () => {
  it('means what it means to git', async () => {
    const patterns =
      '# note|\\#hash|*.log|!keep.log|/top|build/|doc/*.txt|**/tmp|a/**/z|deep/**|[x-y]?.c|[!a].h|café  |(1)+'
    const folder = folderOf({
      ...empty('#hash x.log keep.log sub/y.log top sub/top build/a sub/build doc/a.txt doc/in/a.txt sub/doc/a.txt'),
      ...empty('sub/tmp/a a/z a/b/c/z deep/a/b x1.c z1.c a.h b.h café (1)+ 11 sub/own own sub/again.log'),
      '.gitignore': patterns.replaceAll('|', '\n'),
      'sub/.gitignore': '/own\n!again.log',
    })
    const git = (...args: string[]) => execFileSync('git', args, { cwd: folder, encoding: 'utf8' })
    git('init', '--quiet')
    const listed = git('ls-files', '-z', '--others', '--exclude-per-directory=.gitignore').split('\0')
    expect(await published(folder)).toEqual(listed.filter((name) => name !== '' && !name.endsWith('ignore')))
  })

  it.each([
    ['CRLF and a byte order mark', Buffer.from('\ufeffa\r\n\r\nb\r\n')],
    ['UTF-16', Buffer.from('\ufeffa\r\nb', 'utf16le')],
    ['big-endian UTF-16', Buffer.from('\ufeffa\nb\n', 'utf16le').swap16()],
  ])('may have %s', async (_how, bytes) => {
    expect(await published(folderOf({ ...empty('a b c'), '.undernetignore': bytes }))).toEqual(['c'])
  })

  it('of this program adds to git’s, and outranks them', async () => {
    const files = { ...empty('dist/a sub/b c d'), '.gitignore': 'dist', 'sub/.gitignore': '*' }
    const withOwn = (rules) => published(folderOf({ ...files, '.undernetignore': rules }))
    expect(await withOwn('c')).toEqual(['d'])
    expect(await withOwn('!dist')).toEqual(['c', 'd', 'dist/a'])
    expect(await withOwn('!*')).toEqual(['c', 'd', 'dist/a', 'sub/b'])
  })

  it('that cannot be used stops the publication', async () => {
    await expect(published(folderOf({ '.undernetignore': '[z-a]' }))).rejects.toThrow('invalid pattern: [z-a]')
    await expect(published(folderOf({ '.gitignore': Buffer.from('a', 'utf16le') }))).rejects.toThrow('not UTF-8')
    const folder = folderOf({ list: 'a' })
    symlinkSync('list', join(folder, '.undernetignore'))
    await expect(published(folder)).rejects.toThrow('not a link')
  })
})
