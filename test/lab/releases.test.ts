/** All that a released version has stored opens in this one: state directories, volumes, backups, root keys, tokens. */
import { createHash } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, test } from 'vitest'
import type { SearchResult } from '../../agent/features/artifacts/schemas.ts'
import type { InvitationList, NetworkDetail } from '../../agent/features/network-admin/schemas.ts'
import type { PinList } from '../../agent/features/storage/schemas.ts'
import type { VolumeView } from '../../agent/features/volumes/schemas.ts'
import { startHelper } from '../agent/features/volumes/helper.ts'
import { instancesOf, pageOf, whenInstances } from '../cluster/apps/run-lab.ts'
import { allSee, Lab, membersOf } from '../cluster/members.ts'
import {
  ALBUM,
  factsOf,
  fileOf,
  LETTER,
  listenAddressOf,
  type Machine,
  PAGES,
  PASSPHRASE,
  RELEASES,
  TRUSTED_KEY,
  unpack,
} from '../releases/releases.ts'
import type { RealAgent } from '../support/agents.ts'
import { needs } from '../support/needs.ts'
import { TestPodman } from '../support/podman.ts'
import { soon } from '../support/waiting.ts'

const HOUR_MS = 3_600_000
const WITHOUT_APPS = ['--podman', 'off', '--volume-helper', 'off']

describe.each(RELEASES)('what $version ($commit) has stored', (release) => {
  const facts = factsOf(release)
  let lab: Lab

  beforeEach(async () => {
    lab = await Lab.open()
  })
  afterEach(() => lab[Symbol.asyncDispose]())

  /** Starts an agent on a machine's port, an hour after the release has stopped. */
  function start(name: Machine, { state = lab.path(name), flags = WITHOUT_APPS } = {}): Promise<RealAgent> {
    const aheadMs = facts.writtenMs + HOUR_MS - Date.now()
    return lab.start({ name, state, aheadMs, listen: listenAddressOf(name), flags: ['--no-open', ...flags] })
  }

  function upgrade(name: 'oak' | 'elm', flags = WITHOUT_APPS): Promise<RealAgent> {
    return start(name, { state: unpack(release, name, lab.path(name)), flags })
  }

  async function says(agent: RealAgent, ...args: string[]): Promise<string> {
    const { code, stdout, stderr } = await lab.run(agent, ...args)
    expect(code, `agent ${args.join(' ')}: ${stderr}`).toBe(0)
    return stdout.trim()
  }

  const passphrase = () => ['--passphrase-file', lab.file('passphrase', PASSPHRASE)]

  /** What each member knows without asking another. */
  async function expectNetwork(agent: RealAgent, name: Machine): Promise<void> {
    expect((await agent.status()).peerId).toBe(facts.peerIds[name])
    expect(await agent.client.get<NetworkDetail>('networks/grove')).toMatchObject({
      id: facts.networkId,
      member: { name, state: 'member' },
      issues: true,
      rootKey: name === 'oak' ? expect.stringMatching(/here|exported/) : 'absent',
    })
    const members = await membersOf(agent)
    expect(members.find((one) => one.name === 'oak')).toMatchObject({ peerId: facts.peerIds.oak })
    expect(members.find((one) => one.name === 'elm')).toMatchObject({ labels: { role: 'laptop' } })
    await expect(agent.client.get(`members/${facts.peerIds.ivy}`)).rejects.toThrow('was revoked from grove')
    expect(await says(agent, 'policy', 'show')).toMatch(/label:role=laptop.*service:connect shed/s)
    const { artifacts, images } = await agent.client.get<SearchResult>('search')
    expect(Object.fromEntries(artifacts.map(({ name, cid }) => [name, cid]))).toEqual(facts.cids)
    expect(images).toMatchObject([{ digest: facts.imageDigest }])
  }

  /** What only oak has stored. */
  async function expectSettings(oak: RealAgent): Promise<void> {
    expect(await says(oak, 'trust', 'ls', '--json')).toContain(TRUSTED_KEY)
    expect(await says(oak, 'service', 'show', 'shed', '--json')).toContain('32109')
  }

  async function expectContent(agent: RealAgent): Promise<void> {
    const directory = lab.path(`fetched-by-${agent.name}`)
    for (const name of ['letter', 'album']) await says(agent, 'get', name, '--to', directory)
    expect(readFileSync(join(directory, 'letter'), 'utf8')).toBe(LETTER)
    for (const [path, text] of Object.entries(ALBUM))
      expect(readFileSync(join(directory, 'album', path), 'utf8')).toBe(text)
  }

  async function expectStorePath(agent: RealAgent): Promise<void> {
    const cache = `${(await agent.status()).http}/nix`
    const [, hashPart] = /\/(\w{32})-/.exec(facts.storePath) ?? []
    const narinfo = await (await fetch(`${cache}/${hashPart}.narinfo`)).text()
    expect(narinfo).toContain(`StorePath: ${facts.storePath}\n`)
    expect(narinfo).toContain(`NarHash: ${facts.narHash}\n`)
    const nar = await fetch(`${cache}/${/^URL: (.*)$/m.exec(narinfo)?.[1]}`)
    expect(await nar.text()).toContain('a store path\n')
  }

  async function expectImage(agent: RealAgent): Promise<void> {
    const repository = `${(await agent.status()).http}/v2/grove/team/app`
    const download = async (path: string) => await (await fetch(`${repository}/${path}`)).bytes()
    const digestOf = (bytes: Uint8Array) => `sha256:${createHash('sha256').update(bytes).digest('hex')}`
    const manifest = await download('manifests/1')
    expect(digestOf(manifest)).toBe(facts.imageDigest)
    type Manifest = { config: { digest: string }; layers: { digest: string }[] }
    const { config, layers } = JSON.parse(Buffer.from(manifest).toString()) as Manifest
    for (const { digest } of [config, ...layers]) expect(digestOf(await download(`blobs/${digest}`))).toBe(digest)
  }

  test('the root key’s machine has its network, settings, publications and audit log, by itself', async () => {
    const oak = await upgrade('oak')
    await expectNetwork(oak, 'oak')
    await expectSettings(oak)
    await expectContent(oak)
    await expectStorePath(oak)
    await expectImage(oak)
    expect(await says(oak, 'audit', '--json')).toMatch(/member\.joined.*member\.revoked/s)
    expect(oak.log.filter((line) => /"level":"(error|fatal)"/.test(line))).toEqual([])
  })

  test('a member has its network, delegation and pins by itself, and then finds the other again', async () => {
    const elm = await upgrade('elm')
    await expectNetwork(elm, 'elm')
    const { pins } = await elm.client.get<PinList>('pins')
    expect(Object.fromEntries(pins.map(({ name, cid }) => [name, cid]))).toEqual(facts.cids)
    expect(pins.filter(({ missing }) => missing > 0)).toEqual([])
    await expectContent(elm)

    const oak = await upgrade('oak')
    await allSee([oak, elm], ['oak', 'elm'])
    await expectImage(elm)
  })

  test('the backup restores the node, and cancels its invitations as any restore does', async () => {
    const blank = await start('oak')
    await lab.end(blank)
    await says(blank, 'restore', fileOf(release, 'backup.age'), '--replace', ...passphrase())
    const oak = await lab.restart(blank)
    await expectNetwork(oak, 'oak')
    await expectSettings(oak)
    expect(await oak.client.get<InvitationList>('invitations')).toEqual({ invitations: [] })
  })

  test('the token still admits a machine, with the name and label of its invitation', async () => {
    const oak = await upgrade('oak')
    const newcomer = await start('ivy')
    await says(newcomer, 'join', '--file', lab.file('token', readFileSync(fileOf(release, 'token'), 'utf8')))
    await allSee([oak], ['oak', 'ash'])
    expect((await membersOf(oak)).find(({ name }) => name === 'ash')).toMatchObject({ labels: { zone: 'north' } })
  })

  test('the exported root key restores the network on a new machine', async () => {
    const agent = await start('ivy')
    await says(agent, 'network', 'restore', fileOf(release, 'root.age'), '--as', 'gate', ...passphrase())
    expect(await agent.client.get<NetworkDetail>('networks/grove')).toMatchObject({
      id: facts.networkId,
      member: { name: 'gate', state: 'member' },
      may: expect.arrayContaining(['issue', 'revoke', 'policy']),
    })
  })

  if (release.hasApps)
    test('the apps are as they were, and the volume has its files', needs('rootless podman', 'btrfs'), async () => {
      await using helper = await startHelper()
      unpack(release, 'images', helper.imageDirectory)
      await helper.restart()
      await using podman = await TestPodman.start()
      await using oak = await upgrade('oak', [...podman.flags, '--volume-helper', helper.socket])

      // Podman has no containers, so the agent creates this one again from its stored manifest.
      await expect.poll(() => podman.containers()).toMatchObject([{ State: 'running' }])
      const [web] = await whenInstances(oak, 'web', ([one]) => one?.state === 'healthy')
      expect(web).toMatchObject({ app: facts.app, node: 'oak' })
      expect(await instancesOf(oak, 'idle')).toMatchObject([{ state: 'stopped' }])
      await expect.poll(await pageOf(oak, 'web', soon())).toBe(`${PAGES.latest}\n`)
      expect(await says(oak, 'exec', 'web', '--', '/busybox', 'env')).toContain('SEASON=autumn')

      const volume = JSON.parse(await says(oak, 'volume', 'show', 'site', '--json')) as VolumeView
      expect(volume).toMatchObject({ sizeBytes: 256 * 2 ** 20, apps: ['web'], writer: { node: 'oak' } })
      await says(oak, 'stop', 'web')
      await says(oak, 'volume', 'restore', 'site@first', '--yes')
      await says(oak, 'start', 'web')
      expect(await says(oak, 'exec', 'web', '--', '/busybox', 'cat', '/www/index.html')).toBe(PAGES.first)
    })
})
