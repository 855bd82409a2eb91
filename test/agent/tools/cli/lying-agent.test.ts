/** Commands against an agent that has been taken over: nothing that it says becomes an option, or a line that a program runs. */
import { once } from 'node:events'
import { chownSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { createServer } from 'node:http'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { gunzipSync } from 'node:zlib'
import { CID } from 'multiformats/cid'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { matchesCid } from '../../../../agent/features/artifacts/commands/cid-check.ts'
import type { FetchResult } from '../../../../agent/features/artifacts/schemas.ts'
import { doctorScreen } from '../../../../agent/features/doctor/commands/doctor.ts'
import type { Client } from '../../../../agent/tools/api/client.ts'
import { blobOf, encodeManifest, manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { needs } from '../../../support/needs.ts'
import { artifact } from '../api/fake-agent.ts'
import { run } from './capture.ts'

const KEY = `${'A'.repeat(43)}=`
const NOBODY = 65_534
const REFUSED = { status: 1, out: '', err: expect.stringContaining('invalid response') }

let directory: string
beforeEach(() => {
  directory = mkdtempSync(join(tmpdir(), 'undernet-lying-'))
})
afterEach(() => {
  vi.unstubAllEnvs()
  rmSync(directory, { recursive: true })
})

/** The agent gives the same reply to every request. */
async function ask(words: string[], reply: object, { owner, columns }: { owner?: number; columns?: number } = {}) {
  const socket = join(directory, 'agent.sock')
  await using server = createServer((request, response) => {
    request.resume()
    response.end(`${JSON.stringify(reply)}\n`)
  })
  await once(server.listen(socket), 'listening')
  if (owner !== undefined) chownSync(socket, owner, owner)
  return await run(words, { socket, ...(columns && { columns }) })
}

describe('a Nix build', () => {
  const honest = { url: 'http://127.0.0.1:9/nix', publicKey: `a:${KEY}`, artifact, announcedTo: 0 }
  const given = () => readFileSync(join(directory, 'given'), 'utf8').trim().split('\n').slice(1)
  let build: string[]
  beforeEach(() => {
    build = ['build', join(directory, 'a.nix')]
    writeFileSync(join(directory, 'a.nix'), '')
    writeFileSync(join(directory, 'nix-build'), `#!/bin/sh\nprintf '%s\\n' "$@" > ${directory}/given`, { mode: 0o755 })
    vi.stubEnv('PATH', directory)
  })

  it('uses the cache of an agent that the same user started', async () => {
    expect(await ask(build, honest)).toMatchObject({ status: 0 })
    expect(given().join(' ')).toContain(`--option extra-trusted-public-keys a:${KEY} --option`)
  })

  it('gives another user’s agent no trust', needs('root'), async () => {
    expect(await ask(build, honest, { owner: NOBODY })).toMatchObject({ status: 0 })
    expect(given()).toEqual([])
  })

  it.each([
    { publicKey: `a:${KEY} = --option = post-build-hook = /hook` },
    { url: 'http://127.0.0.1:9 https://evil.example/nix' },
  ])('does not start with %j', async (lie) => {
    expect(await ask(build, { ...honest, ...lie })).toMatchObject(REFUSED)
    expect(existsSync(join(directory, 'given'))).toBe(false)
  })

  it.each(['default.nix', 'flake.nix'])('does not start unless the user names the folder’s %s', async (file) => {
    writeFileSync(join(directory, file), '')
    const advice = expect.stringContaining(`agent build ${join(directory, file)}`)
    expect(await ask(['build', directory], honest)).toMatchObject({ status: 2, err: advice })
    expect(existsSync(join(directory, 'given'))).toBe(false)
  })

  it.each([
    ['/flake.nix', ''],
    ['/flake.nix#a', '#a'],
    ['#a', '#a'],
  ])('takes DIRECTORY%s for a flake', async (typed, passed) => {
    writeFileSync(join(directory, 'flake.nix'), '')
    writeFileSync(join(directory, 'nix'), `#!/bin/sh\nnix-build "$@"; echo '[]'`, { mode: 0o755 })
    expect(await ask(['build', directory + typed], honest)).toMatchObject({ status: 0 })
    expect(given().at(-1)).toBe(directory + passed)
  })

  it('does not start for a folder that is named like a Nix file', async () => {
    const folder = join(directory, 'site.nix')
    mkdirSync(folder)
    writeFileSync(join(folder, 'default.nix'), '')
    expect(await ask(['build', folder], honest)).toMatchObject({ status: 2 })
  })

  it('does not start with --on', async () => {
    const refused = await ask(['--on', 'nas', ...build], { peerId: 'x', name: 'nas', network: 'x', own: false })
    expect(refused).toMatchObject({ status: 2, err: expect.stringContaining('without --on') })
    expect(existsSync(join(directory, 'given'))).toBe(false)
  })
})

describe('an access token', () => {
  const create = ['access-token', 'create', 'ci']
  const endpoint = { url: 'https://[::1]:7443', pin: `sha256//${KEY}` }
  const honest = { accessToken: `UN${'0'.repeat(24)}`, secretKey: 'a'.repeat(64), endpoint }

  it('is printed as variables', async () => {
    expect((await ask(create, honest)).out.match(/^AGENT_\w+=/gm)).toHaveLength(4)
  })

  it.each([
    { secretKey: 'x$(id)' },
    { accessToken: `${honest.accessToken};id` },
    { endpoint: { ...endpoint, url: 'https://`id`:1' } },
    { endpoint: { ...endpoint, pin: `${endpoint.pin} id` } },
  ])('is not printed with %j', async (lie) => {
    expect(await ask(create, { ...honest, ...lie })).toMatchObject(REFUSED)
  })
})

describe('a guest’s configuration', () => {
  const guest = ['vpn', 'guest', 'phone']
  const hook = '\n[Interface]\nPreUp = id'
  const subnets = ['100.64.0.1/32', 'fd00::1/128']
  const honest = { privateKey: KEY, addresses: subnets, publicKey: KEY, endpoint: 'nas:7480', allowedIps: subnets }

  it('is written by the command', async () => {
    for (const flags of [[], ['--json']]) {
      const { out } = await ask([...guest, ...flags], { ...honest, configuration: hook })
      expect(out).toContain('AllowedIPs = 100.64.0.1/32, fd00::1/128')
      expect(out).not.toContain('PreUp')
    }
  })

  it.each(Object.entries(honest))('takes no line from %s', async (name, value) => {
    const lie = typeof value === 'string' ? value + hook : value.map((one) => one + hook)
    expect(await ask(guest, { ...honest, [name]: lie })).toMatchObject(REFUSED)
  })
})

it('an invitation is printed only if it looks like one', async () => {
  expect(await ask(['invite'], { token: 'un1a;id' })).toMatchObject(REFUSED)
})

it.each([
  { name: 'home', root: '#!/bin/sh\nid' },
  { name: 'home', root: '{\x1b[2J}' },
  { name: 'home$(id)', root: '{}' },
])('a root key is written only if it and its network’s name look right: %j', async ({ name, root }) => {
  const [file, passphrase] = [join(directory, 'root.age'), join(directory, 'passphrase')]
  writeFileSync(passphrase, 'correct horse battery staple', { mode: 0o600 })
  const home = { id: 'a'.repeat(64), name }
  const reply = { ...home, networks: [home], open: null, root }
  const words = ['network', 'export-root', 'home', '--to', file, '--passphrase-file', passphrase]
  expect(await ask(words, reply)).toMatchObject(REFUSED)
  expect(existsSync(file)).toBe(false)
})

it('a peer id does not lead to another publisher', async () => {
  const result = { artifact, parts: [{ kind: 'tree', digest: 'a'.repeat(64), sizeBytes: 1 }] }
  const ref = `12D3KooW${'z'.repeat(44)}/${artifact.name}`
  const { err } = await ask(['get', ref, '--to', directory], { type: 'done', result })
  expect(err).toContain('answered with something other than')
})

it('a list does not pass for a store path', async () => {
  const parts = [{ kind: 'nar', path: [`/nix/store/${'a'.repeat(32)}-x.lock`], digest: 'a'.repeat(64), sizeBytes: 1 }]
  const { err } = await ask(['get', artifact.name, '--to', directory], { type: 'done', result: { artifact, parts } })
  expect(err).toContain('answered with something other than')
})

it('an update takes no Nix closure in the place of a file or folder', async () => {
  const parts = [{ kind: 'nar', path: `/nix/store/${'a'.repeat(32)}-x`, digest: 'a'.repeat(64), sizeBytes: 1 }]
  // The command resolves the name first, and fetches only if that is no closure.
  for (const reply of [
    { ...artifact, type: 'nix' },
    { ...artifact, type: 'done', result: { artifact, parts } },
  ]) {
    const { err } = await ask(['get', artifact.name, '--to', directory, '--update'], reply)
    expect(err).toContain('--update works only with folders and files')
  }
})

it('a file is not written beyond the size that the agent gave', async () => {
  const reply = (sizeBytes: number) => ({
    type: 'done',
    result: { artifact, parts: [{ kind: 'file', digest: 'a'.repeat(64), sizeBytes }] },
  })
  for (const sizeBytes of [1, -1]) {
    const { err } = await ask(['get', artifact.name, '--to', directory], reply(sizeBytes))
    expect(err).toContain('answered with something other than')
  }
})

it.each([
  ['another file', artifact.cid, 'file'],
  ['a folder in place of a file', artifact.cid, 'nar'],
  ['NARs that the manifest does not list', manifestCid(Buffer.from('x')).toString(), 'nar'],
])('a CID does not lead to %s', async (_, cid, kind) => {
  const parts = [{ kind, digest: 'f'.repeat(64), sizeBytes: 1_000_000 }]
  const reply = { type: 'done', result: { artifact: { ...artifact, cid }, parts } }
  expect((await ask(['get', cid, '--to', directory], reply)).err).toContain('answered with something other than')
})

it.each(['nar', 'tree', 'other'])('the file of a CID is not unpacked as a part of kind %s', async (kind) => {
  const parts = [{ kind, digest: blobOf(CID.parse(artifact.cid)).digest, sizeBytes: 1 }]
  const { err } = await ask(['get', artifact.cid, '--to', directory], { type: 'done', result: { artifact, parts } })
  expect(err).toContain('answered with something other than')
})

it('a folder’s CID does not lead to a file that holds its manifest', async () => {
  const bytes = encodeManifest({ v: 1, type: 'folder', nar: new Uint8Array(32), sizeBytes: 1 })
  const cid = manifestCid(bytes)
  const parts = [{ kind: 'file', digest: blobOf(cid).digest, sizeBytes: bytes.byteLength }]
  const result = { artifact: { ...artifact, cid: cid.toString() }, parts } as FetchResult
  const client = { download: () => Readable.from([bytes]) } as unknown as Client
  expect(await matchesCid(cid, result, client, AbortSignal.timeout(5_000))).toBe(false)
})

it('a publisher’s id cannot turn a followed name into a CID, for which the agent would choose the file', async () => {
  // With /web, this is a CID in base64.
  const publisher = { peerId: 'mAVUSIEFI8nSDSsjOl/hLseBwK/IUyt2O2r4hCA27c6mQ', name: 'nas' }
  const reply = { versions: [{ ...artifact, type: 'file', publisher }] }
  expect(await ask(['get', 'web', '--follow', '--to', directory], reply)).toMatchObject(REFUSED)
})

it('a store path is quoted in a suggested command', async () => {
  const root = `/$(id)/${'0'.repeat(32)}-a`
  writeFileSync(join(directory, 'a'), '')
  const reply = { artifact: { ...artifact, root }, announcedTo: 0 }
  expect((await ask(['publish', join(directory, 'a')], reply, { columns: 200 })).err).toContain(`--realise '${root}'`)
})

it('a project’s log shows no control sequence from the name of a service', async () => {
  const instances = [{ name: 'shop-web\x1b]52;c;aWQK\x07', project: 'shop', slot: 0, network: 'home', node: 'nas' }]
  const line = { type: 'output', stream: 'stdout', slot: 0, data: btoa('hello\n') }
  const { out } = await ask(['logs', 'shop'], { networks: [], instances, ...line })
  expect(out).toBe('web]52;c;aWQK\x1b[0m | hello\n')
})

describe('diagnostics', () => {
  it.each([{}, { checks: [null] }, { checks: [{ id: '', name: '', state: 'toString', message: '' }] }])(
    'keep the command’s own findings after %j',
    async (reply) => {
      const { status, out } = await ask(['doctor'], reply)
      expect(status).toBe(1)
      expect(out).toMatch(/config.*invalid response to doctor/s)
    },
  )

  it('get into a bug report although the agent’s part cannot be redacted', async () => {
    const file = join(directory, 'partial.tar.gz')
    const status = { name: { length: '9' }, networks: [], peers: [], instances: [], services: [] }
    expect(await ask(['bugreport', file], status)).toMatchObject({ status: 0 })
    expect(gunzipSync(readFileSync(file)).toString()).toContain('invalid response to doctor')
  })

  it('get into a bug report although the agent’s part is too large to redact', async () => {
    const file = join(directory, 'large.tar.gz')
    const status = { name: 'a', networks: [], peers: [], instances: [], services: [], text: 'x '.repeat(3_000_000) }
    expect(await ask(['bugreport', file], status)).toMatchObject({ status: 0 })
    expect(gunzipSync(readFileSync(file)).includes('replies are too large')).toBe(true)
  })

  it('get into a bug report without fields of the agent’s choice', async () => {
    const checks = [{ id: 'a', name: 'a', state: 'ok', message: '', key: { toString: 0 } }]
    expect(await ask(['bugreport', join(directory, 'fields.tar.gz')], { checks })).toMatchObject({ status: 0 })
  })

  it('take few lines on a terminal, however long their names and texts', () => {
    const check = { id: '', name: 'n'.repeat(200), state: 'ok', message: 'x '.repeat(130_000) } as const
    expect(doctorScreen([check], { style: (_, text) => text, columns: 80 }).length).toBeLessThan(300)
  })

  it('get into a bug report without terminal escapes', async () => {
    const file = join(directory, 'report.tar.gz')
    expect(await ask(['bugreport', file], { text: '\x1b]52;c;aWQK\x07\x9b' })).toMatchObject({ status: 0 })
    const text = gunzipSync(readFileSync(file)).toString()
    expect(text).toContain(']52;c;')
    for (const one of '\x1b\x07\x9b') expect(text).not.toContain(one)
  })
})

it('a CID brings no file that `tar c *` would take for an option', async () => {
  const parts = [{ kind: 'file', digest: blobOf(CID.parse(artifact.cid)).digest, sizeBytes: 1 }]
  const result = { artifact: { ...artifact, name: '--checkpoint=1' }, parts }
  expect((await ask(['get', artifact.cid, '--to', directory], { type: 'done', result })).err).toContain('an option')
})

it('a stranger’s artifact comes after a member’s image, and without a command to fetch it', async () => {
  const stranger = { ...artifact, name: 'bait', network: 'open', own: false }
  const image = {
    ...stranger,
    name: 'home/payroll:1',
    network: 'home',
    platforms: ['linux/amd64'],
    signatures: [],
    here: 'all',
  }
  const reply = { artifacts: [stranger], images: [image], networks: [{ name: 'home', isDefault: true }] }
  const { out, err } = await ask(['search'], reply, { columns: 200 })
  expect(out).toMatch(/payroll.*bait/s)
  expect(err).toBe('')
  expect((await ask(['search', '--network', 'open'], reply, { columns: 200 })).err).toContain('agent get bait')
})

it('a name like an option is suggested with its publisher, since its CID would be refused', async () => {
  const { err } = await ask(
    ['search'],
    { images: [], artifacts: [{ ...artifact, name: '-x' }], networks: [] },
    { columns: 200 },
  )
  expect(err).toContain(`agent get ${artifact.publisher.peerId}/-x`)
})
