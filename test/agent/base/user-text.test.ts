/** Every kind of file that people write, as their editors save it: each gives the value that was meant, or a message that names the cause. */
import { generateKeyPairSync } from 'node:crypto'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import * as fc from 'fast-check'
import { describe, expect, it, onTestFinished } from 'vitest'
import { makeLog } from '../../../agent/base/log.ts'
import { decodeText } from '../../../agent/base/user-text.ts'
import { openRoot, sealRoot } from '../../../agent/engine/credentials/keys/sealed-root.ts'
import { confine } from '../../../agent/features/apps/build/containerfile.ts'
import { packContext } from '../../../agent/features/apps/build/context.ts'
import { draftOf } from '../../../agent/features/apps/commands/flags.ts'
import { variablesOf } from '../../../agent/features/apps/compose/environment.ts'
import { ComposeFiles } from '../../../agent/features/apps/compose/files.ts'
import { Findings } from '../../../agent/features/apps/compose/findings.ts'
import { plain } from '../../../agent/features/apps/compose/schema.ts'
import { Netrc } from '../../../agent/features/nix/upstream/netrc.ts'
import { readKeys } from '../../../agent/features/oci/trust/signatures.ts'
import { RegistryAuth } from '../../../agent/features/oci/upstream/registry-auth.ts'
import { KEYS } from '../../../agent/features.ts'
import { readHeld } from '../../../agent/linux/files/held-path.ts'
import { allowFileWarning, readAllowFile } from '../../../agent/system/helpers/vpn/allowed.ts'
import { knownPassphrases, newPassphrase } from '../../../agent/tools/cli/passphrase.ts'
import { type Output, Terminal } from '../../../agent/tools/cli/terminal.ts'
import { readConfig } from '../../../agent/tools/config/config.ts'
import { Captured, run } from '../tools/cli/capture.ts'

const crlf = (text: string) => text.replaceAll('\n', '\r\n')
const SAVERS = Object.entries({
  'UTF-8': (text: string) => Buffer.from(text),
  'UTF-8 with a byte order mark and CRLF': (text: string) => Buffer.from(`\uFEFF${crlf(text)}`),
  'UTF-16 with CRLF': (text: string) => Buffer.from(`\uFEFF${crlf(text)}`, 'utf16le'),
  'big-endian UTF-16': (text: string) => Buffer.from(`\uFEFF${text}`, 'utf16le').swap16(),
})
const WORDS = 'grüne Äpfel im Keller'
const QUICK_WORK_FACTOR = 2
const log = makeLog('silent')

it('decodes any text as it was saved', async () => {
  const text = fc.string({ unit: 'grapheme' }).filter((one) => !/\n|^\uFEFF/.test(one))
  const property = fc.property(text, fc.constantFrom(...SAVERS), (one, [, save]) => decodeText(save(one)) === one)
  await fc.assert(property, { seed: 88 })
})

it('reads a configuration with CR line ends, and names UTF-16 without a byte order mark', () => {
  expect(configIn(fileOf('quota = "1G"\rlog_level = "warn"\r'))).toMatchObject({
    quotaBytes: 2 ** 30,
    logLevel: 'warn',
  })
  expect(() => configIn(fileOf(Buffer.from('quota = "1G"\n', 'utf16le')))).toThrow('save the file as UTF-8')
})

it('warns of an unclosed quote in a netrc file before the file is needed', async () => {
  const netrc = new Netrc(fileOf('machine a password "secret\n'), log)
  await expect.poll(() => netrc.warnings()[0]?.message).toMatch(/line 1 has a quote that is not closed$/)
})

describe.each(SAVERS)('saved as %s', (_how, save) => {
  const saved = (text: string, name?: string) => fileOf(save(text), name)

  it('a configuration', () => {
    const text = 'quota = "10Gi"\nvolume_grace = "1h30m"\nupload_rate = "10Mb/s"\nlog_level = "WARN"\nhttp = "Off"\n'
    expect(configIn(saved(text))).toMatchObject({
      quotaBytes: 10 * 2 ** 30,
      volumeGraceMs: 5_400_000,
      uploadRateBytes: 1_250_000,
      logLevel: 'warn',
      http: undefined,
    })
  })

  it('a policy, which must not be empty', async () => {
    const text = '[[grants]]\nfrom = "*"\nto = "*"\nallow = ["content:fetch"]\n'
    expect((await run(['policy', 'check', saved(text)])).out).toContain('1 grant, no errors')
    expect(await run(['policy', 'set', saved(''), '--yes'])).toMatchObject({
      status: 2,
      err: expect.stringContaining('may be empty'),
    })
  })

  it('a passphrase, which opens what was sealed with the words or with the raw line', async () => {
    const text = `${WORDS}  \nsecond line\n`
    expect(await newPassphrase(new Terminal(), saved(text))).toBe(WORDS)
    const known = await knownPassphrases(new Terminal(), saved(text))
    const [rawLine = ''] = save(text).toString().split(/\r?\n/)
    for (const passphrase of [WORDS, rawLine])
      expect(await openRoot(await sealRoot('key', passphrase, QUICK_WORK_FACTOR), known)).toBe('key')
    await expect(openRoot(await sealRoot('key', 'other words', QUICK_WORK_FACTOR), known)).rejects.toThrow(
      'wrong passphrase',
    )
  })

  it('a netrc file', async () => {
    const text = 'machine a.example login bo password #one # password two\nMachine b.example\n  password "x # y"\n'
    const netrc = new Netrc(saved(text), log)
    expect(await netrc.authorization('a.example')).toBe(`Basic ${btoa('bo:#one')}`)
    expect(await netrc.authorization('b.example')).toBe(`Basic ${btoa(':x # y')}`)
    expect(netrc.warnings()).toEqual([])
  })

  it('an auth.json', async () => {
    const auths = { 'a.example': { auth: btoa('bo:one') }, 'b.example': { username: 'bo', password: 'two' } }
    const auth = new RegistryAuth([saved(JSON.stringify({ auths }, undefined, 2))], log)
    expect(await auth.find('a.example', 'app')).toEqual({ user: 'bo', password: 'one' })
    expect(await auth.find('b.example', 'app')).toEqual({ user: 'bo', password: 'two' })
    expect(auth.warnings()).toEqual([])
  })

  it('a vpn.allow', async () => {
    const text = 'Offer Exit # all\nuse 192.168.1.5\n\nuse\t10.1.0.0/16, 10.2.0.0/16\n# use exit\n'
    expect(await readAllowFile(saved(text))).toEqual({
      allowed: ['offer exit', 'use 192.168.1.5/32', 'use 10.1.0.0/16', 'use 10.2.0.0/16'],
    })
  })

  it('an ignore file', async () => {
    expect(await contextWith(save('.env\n*.key\n'))).not.toContain('hunter2')
  })

  it('a Containerfile', () => {
    const text = 'FROM a\nRUN echo grün\n'
    expect(confine(readHeld(saved(text))).write(String)).toBe(text)
  })

  it('an env file of `agent run`', () => {
    const envFile = saved('A=grün\n# note\nexport B=a#b $c\nC={"d": "e"}\nD=\n')
    expect(draftOf({ envFile }, [], false).variables).toEqual({ A: 'grün', B: 'a#b $c', C: '{"d": "e"}', D: '' })
  })

  it('a compose file and its .env', () => {
    const findings = new Findings()
    const directory = dirname(saved('A="grün"\nB=b # note\n', '.env'))
    const lookup = variablesOf({ environment: {} }, [directory], findings)
    const included = saved('services:\n  web:\n    image: $A-$B\n')
    const tree = new ComposeFiles(findings).load('compose.yaml', `include: [${included}]`, { directory, lookup })
    expect([tree && plain(tree), findings.refusals]).toEqual([{ services: { web: { image: 'grün-b' } } }, []])
  })

  it('a public key', () => {
    const { publicKey } = generateKeyPairSync('ec', { namedCurve: 'P-256' })
    const [read] = readKeys([saved(publicKey.export({ type: 'spki', format: 'pem' }))])
    expect(read?.key.equals(publicKey)).toBe(true)
  })
})

describe('what is not understood', () => {
  it.each([
    ['volume_room = 500', 'volume_room must have a unit, like 500MiB or 500GiB, not 500'],
    ['volume_grace = "1M"', 'volume_grace must have m for minutes, or days for months (M could mean either), not "1M"'],
    ['volume_grace = "1h30"', 'must have a unit after each number, like 90s, 1h30m or 7d, not "1h30"'],
  ])('is named in a configuration: %s', (text, message) => {
    expect(() => configIn(fileOf(text))).toThrow(message)
  })

  it.each([
    ['machine https://a.example password hunter2', 'line 1 must name a host alone'],
    ['\nmachine a.example:8443 password hunter2', 'line 2 must name a host alone'],
    ['machine b.example password my hunter2', 'line 1 has a word that is no keyword'],
    ['machine b.example login hunter2 password', 'ends after `password`'],
  ])('is a warning for a netrc file: %j', async (text, cause) => {
    const netrc = new Netrc(fileOf(text), log)
    expect(await netrc.authorization('a.example')).toBeUndefined()
    expect(netrc.warnings()).toMatchObject([{ code: 'netrc.invalid', message: expect.stringContaining(cause) }])
    expect(JSON.stringify(netrc.warnings())).not.toContain('hunter2')
  })

  it.each([
    ['{"auths": {"a.example": {}}, "credsStore": "desktop"}', 'credential helper'],
    ['{"credHelpers": {"a.example": "ecr-login"}}', 'credential helper'],
    ['{"auths": {"a.example": {"identitytoken": "hunter2"}}}', 'identity token'],
    ['{"auths": {"a.example": {"auth": "hunter2"}}}', 'has no user name and password'],
    ['{"auths": hunter2}', 'it is not JSON'],
  ])('is a warning for an auth.json, until it is corrected: %s', async (text, cause) => {
    const file = fileOf(text)
    const auth = new RegistryAuth([file], log)
    expect(await auth.find('a.example', 'app')).toBeUndefined()
    expect(auth.warnings()).toMatchObject([
      { code: 'registry.login-unusable', message: expect.stringContaining(cause) },
    ])
    expect(JSON.stringify(auth.warnings())).not.toContain('hunter2')
    writeFileSync(file, JSON.stringify({ auths: { 'a.example': { auth: btoa('bo:one') } } }))
    expect([await auth.find('a.example', 'app'), auth.warnings()]).toEqual([{ user: 'bo', password: 'one' }, []])
  })

  it.each(['allow exit', 'use', 'use 10.0.0.0/8 except 10.1.0.0/16', 'use 300.0.0.0/8', 'offer fd00::/8'])(
    'allows nothing in a vpn.allow, and is a warning: %s',
    async (line) => {
      const { allowed, allowFault = '' } = await readAllowFile(fileOf(`use exit\n${line}\n`))
      expect(allowed).toEqual(['use exit'])
      expect(allowFileWarning(allowFault)).toMatchObject({
        code: 'vpn.allow_invalid',
        message: expect.stringContaining('line 2 must be'),
      })
    },
  )

  it.each([
    ['P="hunter2"', 'line 2: the value of P has quotes'],
    ["P='hunter2\nmore'", 'line 2: the value of P has quotes'],
    ['P=hunter2 # note', 'has a comment'],
    ['P=hunter2 ', 'has spaces'],
    ['P = hunter2', 'line 2 must be NAME=VALUE'],
  ])('is refused in an env file of `agent run`: %j', (line, cause) => {
    const read = () => draftOf({ envFile: fileOf(`A=a\n${line}\n`) }, [], false)
    expect(read).toThrow(cause)
    expect(read).not.toThrow('hunter2')
  })

  it('names the encoding, where a value or a pattern would be wrong', async () => {
    const cause = 'is not UTF-8 text'
    // PowerShell appends UTF-16 to any file.
    await expect(contextWith(Buffer.concat([Buffer.from('a\n'), Buffer.from('.env\r\n', 'utf16le')]))).rejects.toThrow(
      `line 2 ${cause}`,
    )
    expect(() => confine(readHeld(fileOf(Buffer.from('FROM a', 'utf16le'))))).toThrow(cause)
    const envFile = fileOf(Buffer.from('# grün\nA=grün\n', 'latin1'), '.env')
    expect(() => draftOf({ envFile }, [], false)).toThrow(`line 2 ${cause}`)
    const findings = new Findings()
    variablesOf({ environment: {} }, [dirname(envFile)], findings)
    expect(findings.refusals).toMatchObject([{ line: 2, message: expect.stringContaining(cause) }])
    const notes = new Captured()
    await newPassphrase(new Terminal(undefined, notes as Output), fileOf(Buffer.from(WORDS, 'latin1')))
    expect(notes.text).toContain(cause)
  })
})

it('follows an ignore file whose lines end in CR, and packs what it does not list', async () => {
  expect(await contextWith('a\r.env\r')).not.toContain('hunter2')
  expect(await contextWith('a\r')).toContain('hunter2')
})

it('reads a Containerfile whose lines end in CR', () => {
  expect(confine('# note\rFROM a\rRUN b\r').write(String)).toBe('FROM a\nRUN b\n')
})

function fileOf(content: string | Uint8Array, name = 'file'): string {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-text-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  writeFileSync(join(directory, name), content)
  return join(directory, name)
}

function configIn(file: string): Record<string, unknown> {
  return readConfig(Object.fromEntries(KEYS), { env: {}, file }).values
}

/** The build context of a directory with that .containerignore and a secret in .env. */
async function contextWith(ignored: string | Uint8Array): Promise<string> {
  const directory = dirname(fileOf(ignored, '.containerignore'))
  writeFileSync(join(directory, '.env'), 'P=hunter2')
  return (await buffer(Readable.from(packContext(directory)))).toString('latin1')
}
