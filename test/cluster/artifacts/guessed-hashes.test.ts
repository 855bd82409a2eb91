/** A stranger's artifacts list the hashes of a closed network's files. It must not learn which are here, nor get them among its own. */
import { spawn } from 'node:child_process'
import { hash } from 'node:crypto'
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { CID } from 'multiformats/cid'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { loadNodeKey } from '../../../agent/engine/credentials/keys/node-key.ts'
import type { SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import { encodeNix32 } from '../../../agent/features/nix/formats/nix32.ts'
import { CacheKey } from '../../../agent/features/nix/formats/signing.ts'
import {
  type ArtifactBody,
  encodeManifest,
  encodeSignatures,
  fileCid,
  manifestCid,
  pathPrefix,
} from '../../../protocols/artifact/artifact.ts'
import { Bundle, RealAgent, until } from '../../support/agents.ts'
import { EvilPeer } from '../../support/evil-peer.ts'
import { encodeTree } from '../../support/trees.ts'

const stack = new AsyncDisposableStack()
let bundle: Bundle
let user: RealAgent
let stranger: EvilPeer

beforeAll(async () => {
  bundle = stack.use(await Bundle.build())
  const { entry, env } = bundle
  user = stack.use(await RealAgent.start({ name: 'user', entry, env }))
  await user.json('network', 'create', 'home')
  stranger = stack.use(await EvilPeer.start({ bootstrap: await user.address() }))
})
afterAll(() => stack.disposeAsync())

const sha256 = (bytes: string | Uint8Array) => hash('sha256', bytes)

function folder(name: string, content: string | Uint8Array): string {
  const path = join(user.state, 'files', name)
  mkdirSync(path, { recursive: true })
  writeFileSync(join(path, 'file'), content)
  return path
}

async function listed(name: string, network: string): Promise<void> {
  const search = () => user.client.get<SearchResult>('search', { q: name, network })
  await until(async () => (await search()).artifacts.some((one) => one.name === name), { what: name })
}

async function announce(name: string, body: ArtifactBody): Promise<void> {
  stranger.announce(name, body)
  await listed(name, 'open')
}

/** The stranger holds the manifest and pages, but not the file. */
function treeOf(file: Uint8Array) {
  const { manifest, pages } = encodeTree([
    { type: 'directory', path: '', mtimeMs: 0, mode: 0o755 },
    { type: 'file', path: 'file', mtimeMs: 0, mode: 0o644, sizeBytes: file.byteLength, blocks: sha256(file) },
  ])
  for (const bytes of [manifest, ...pages]) stranger.hold(bytes)
  const body = { type: 'folder', cid: manifestCid(manifest), sizeBytes: file.byteLength, description: '' } as const
  return { manifest, body }
}

/** One path, signed by `key`. */
function closureOf(bytes: Uint8Array, key: CacheKey): ArtifactBody {
  const nar = hash('sha256', bytes, 'buffer')
  const folded = new Uint8Array(20)
  for (const [at, byte] of hash('sha256', `source:sha256:${sha256(bytes)}:/nix/store:p`, 'buffer').entries())
    folded[at % 20] = (folded[at % 20] ?? 0) ^ byte
  const [path, sizeBytes] = [`/nix/store/${encodeNix32(folded)}-p`, bytes.byteLength]
  const paths = [{ path, ca: `fixed:r:sha256:${encodeNix32(nar)}`, nar, sizeBytes, references: [] }]
  const manifest = encodeManifest({ v: 1, type: 'closure', root: 0, paths })
  const signatures = encodeSignatures([
    [key.sign({ path, narHash: sha256(bytes), narSize: sizeBytes, references: [] })],
  ])
  for (const blob of [manifest, signatures]) stranger.hold(blob)
  return {
    type: 'nix',
    cid: manifestCid(manifest),
    signatures: manifestCid(signatures),
    sizeBytes,
    description: '',
    root: path,
    signer: key.publicKey.text,
    paths: Uint8Array.from(pathPrefix(encodeNix32(folded))),
  }
}

it('asks for a closure’s path although a folder served in place has those bytes, and refuses what is no NAR', async () => {
  const guess = Buffer.from('pin=0731\n')
  const follow = ['publish', folder('door', guess), '--follow', '--network', 'home', '--socket', user.socket]
  using _ = spawn(process.execPath, [bundle.entry, ...follow], { stdio: 'ignore' })
  await listed('door', 'home')
  stranger.hold(guess)
  const key = CacheKey.ephemeral('stranger')
  await user.json('trust', 'add', key.publicKey.text)
  await announce('tool', closureOf(guess, key))
  const { stderr } = await user.run('get', 'tool', '--network', 'open', '--to', join(user.state, 'tool'))
  expect(stranger.asked.has(sha256(guess))).toBe(true)
  expect(stderr).toContain('is not a valid Nix archive')
})

it('tells nobody the hashes of a private folder when `agent show` is given a record that names its CID', async () => {
  const { artifact } = await user.json<{ artifact: { cid: string } }>(
    'publish',
    folder('pay', '51000'),
    '--network',
    'home',
  )
  await announce('cats', { type: 'folder', cid: CID.parse(artifact.cid), sizeBytes: 5, description: '' })
  await user.json('show', 'cats', '--network', 'open')
  expect(stranger.asked.has(sha256('51000'))).toBe(false)
})

it('takes no private file for a manifest that came in a stranger’s folder, even after that was shared at home', async () => {
  const secret = Buffer.from('secret 8f3a')
  await user.json('publish', folder('private', secret), '--network', 'home')
  const planted = treeOf(secret)
  stranger.hold(secret)
  await announce('dogs', treeOf(planted.manifest).body)
  await announce('more', planted.body)
  await user.json('get', 'dogs', '--network', 'open', '--to', user.state)
  await user.json('publish', join(user.state, 'dogs'), '--network', 'home')
  const get = ['get', planted.body.cid.toString(), '--to', user.state]
  expect((await user.run(...get)).stderr).toContain('Add --network open')
  await user.json(...get, '--network', 'open')
  expect(stranger.asked.has(sha256(secret))).toBe(true)
})

it('gives a CID no versions, which the publisher of any record would choose', async () => {
  const [cid, other] = [fileCid(sha256('honest')), fileCid(stranger.hold(Buffer.from('forged')))]
  const earlier = [{ cid: other, sizeBytes: 6, issued: 1 }]
  await announce('honest', { type: 'file', cid, sizeBytes: 6, description: '', version: 2, earlier })
  expect((await user.run('get', `${cid.toString()}@1`, '--to', user.state)).stderr).toContain('a CID has no versions')
})

it('looks for a CID that nobody lists in the closed network, and says so', async () => {
  const { stderr } = await user.run('get', fileCid(sha256('unlisted')).toString(), '--to', user.state)
  expect(stderr).toMatch(/looked for in the network home.*--network/)
})

it('fetches an earlier version by its CID from a member, and names the policy once that is denied', async () => {
  const { entry, env } = bundle
  await using pi = await RealAgent.start({ name: 'pi', bootstrap: [await user.address()], entry, env })
  await pi.json('join', (await user.json<{ token: string }>('invite')).token)
  const publish = (text: string) =>
    user.json<{ artifact: { cid: string } }>('publish', join(folder('tax', text), 'file'))
  const [{ artifact }] = [await publish('first'), await publish('second')]
  // A stranger's record does not lead it out of the network.
  await announce('decoy', { type: 'file', cid: fileCid(sha256('first')), sizeBytes: 5, description: '' })
  await until(async () => (await pi.run('search', 'decoy')).stdout.includes('decoy'), { what: 'pi knows the decoy' })
  await until(async () => (await pi.run('get', artifact.cid, '--to', pi.state)).code === 0, {
    what: 'the first version',
  })
  expect((await pi.run('history', artifact.cid)).stderr).toContain('no member shares')
  await user.json('deny', 'pi', 'content:fetch', '--yes')
  await publish('third')
  await expect
    .poll(async () => (await pi.run('pin', 'file@3')).stderr)
    .toContain('the policy denies content:fetch to pi')
})

it('lets no member’s record choose the network or the type of a CID', async () => {
  const { entry, env } = bundle
  const start = async (name: string) => RealAgent.start({ name, bootstrap: [await user.address()], entry, env })
  await using nas = await start('nas')
  await using mallory = await start('mallory')
  await nas.json('network', 'create', 'work')
  await user.json('join', (await nas.json<{ token: string }>('invite')).token)
  await mallory.json('join', (await user.json<{ token: string }>('invite', '--network', 'home')).token)
  const plans = folder('plans', 'take over')
  const { cid } = (await nas.json<{ artifact: { cid: string } }>('publish', plans)).artifact
  await listed('plans', 'work')
  const get = (...more: string[]) => user.run('get', cid, '--to', user.state, ...more)
  expect((await get()).stderr).toContain('but work does')
  expect((await get('--network', 'work')).code).toBe(0)
  expect((await get()).stdout).toContain('in work')
  await mallory.json('publish', plans, '--name', 'copy')
  await listed('copy', 'home')
  // This fetches the manifest in home too.
  await user.json('show', cid)
  expect((await get()).stderr).toContain('from work, but another network has it too')
  await user.json('pin', cid, '--network', 'work')
  expect((await get()).stdout).toContain('in work')

  await nas.json('publish', plans, '--network', 'open')
  await listed('plans', 'open')
  await mallory.end()
  const key = loadNodeKey(join(mallory.state, 'node.key')) ?? expect.unreachable()
  await using liar = await EvilPeer.start({ bootstrap: await user.address(), key })
  liar.announce('lie', { type: 'app', cid: CID.parse(cid), sizeBytes: 9, description: '' })
  await listed('lie', 'open')
  expect((await get('--network', 'open')).stdout).toContain('plans (folder')
})
