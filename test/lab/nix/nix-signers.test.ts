/**
 * Who signs for a network: members are believed by its policy, and by no key that anybody adds by hand; how many have to sign; and what a
 * refusal says. Real agents, real Nix.
 */
import { execFileSync } from 'node:child_process'
import { basename } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { ArtifactDetail, SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import { invite, joinWith, Lab, refuses, says } from '../../cluster/members.ts'
import { type RealAgent, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { takeFrom } from '../../support/network.ts'
import { NixClosure, SecondStore } from '../../support/nix-paths.ts'

const GRANTS = '[[grants]]\nfrom = "*"\nto = "*"\nallow = ["content:fetch", "content:publish"]\n'
const SIGNING = `${GRANTS}\n[[grants]]\nfrom = "name:ci"\nto = "*"\nallow = ["content:sign"]\n`

describe('signatures in a network', needs('nix'), () => {
  let lab: Lab
  let ci: RealAgent
  let laptop: RealAgent
  let closure: NixClosure
  beforeAll(async () => {
    lab = await Lab.open()
    ci = await lab.start({ name: 'ci', flags: ['--no-open'] })
    laptop = await lab.start({ name: 'laptop', flags: ['--no-open'], bootstrap: [await ci.address()] })
    await says(ci, 'network', 'create', 'home')
    await joinWith(laptop, await invite(ci))
    closure = await NixClosure.make({ paths: 3 })
    await ci.json('publish', closure.root, '--name', 'app')
    await until(async () => (await laptop.json<SearchResult>('search', 'app')).artifacts.length > 0, {
      what: 'it is known',
    })
  })
  afterAll(async () => {
    await closure?.[Symbol.asyncDispose]()
    await lab?.[Symbol.asyncDispose]()
  })

  const shown = () => laptop.json<ArtifactDetail>('show', 'app')

  async function installs(): Promise<boolean> {
    await using store = await SecondStore.make()
    return (await store.realise(closure.root, await takeFrom(laptop))).ok
  }

  it('are believed in a new network, with no key to trust', async () => {
    await until(async () => (await shown()).signerTrusted, { what: 'the key is known' })
    expect(await installs()).toBe(true)
  })

  it('are believed when the policy says so, and no longer when it does not', async () => {
    await says(ci, 'policy', 'set', lab.file('grants.toml', GRANTS), '--yes')
    await until(async () => (await shown()).refused !== undefined, { what: 'the policy is known' })
    expect(await installs()).toBe(false)
    const before = await shown()
    expect(before.signerTrusted).toBe(false)
    expect(before.nixAdvice).toMatch(/agent allow \w+ content:sign/)
    expect(before.refused).toContain(`signed by ${before.signer?.split(':')[0]}, which this agent does not trust`)
    expect(before.refused).toContain('it needs a signature that this agent trusts')
    const { warnings } = await laptop.status()
    expect(warnings.some(({ message }) => message.includes('which this agent does not trust'))).toBe(true)
    await says(ci, 'policy', 'set', lab.file('signing.toml', SIGNING), '--yes')
    await until(async () => (await shown()).refused === undefined, { what: 'the policy is known' })
    expect((await shown()).signerTrusted).toBe(true)
    expect(warnings.find(({ code }) => code === 'peer.fault')?.message).toContain('from ci:')
    expect((await laptop.status()).warnings.map(({ code }) => code)).not.toContain('peer.fault')
    expect(await installs()).toBe(true)
    await says(ci, 'policy', 'set', lab.file('grants.toml', GRANTS), '--yes')
    await until(async () => (await shown()).refused !== undefined, { what: 'the policy is known' })
    expect(await installs()).toBe(false)
  })

  it('are no longer believed by a Nix that has cached what the agent told it', async () => {
    await says(ci, 'policy', 'set', lab.file('trusting.toml', SIGNING), '--yes')
    await until(async () => (await shown()).refused === undefined, { what: 'the policy is known' })
    await using store = await SecondStore.make()
    expect(await store.realise(closure.root, await takeFrom(laptop))).toMatchObject({ ok: true })
    await says(ci, 'policy', 'set', lab.file('distrusting.toml', GRANTS), '--yes')
    await until(async () => (await shown()).refused !== undefined, { what: 'the policy is known' })
    execFileSync('nix-store', ['--store', store.directory, '--gc'], { stdio: 'ignore' })
    expect(store.has(closure.root)).toBe(false)
    expect(await store.realise(closure.root, await takeFrom(laptop))).toMatchObject({ ok: false })
  })

  it('are believed after their signer has unpublished everything', async () => {
    await says(ci, 'policy', 'set', lab.file('lasting.toml', SIGNING), '--yes')
    await until(async () => (await shown()).refused === undefined, { what: 'the policy is known' })
    await using built = await NixClosure.make({ paths: 1 })
    await ci.json('publish', built.root, '--name', 'tool')
    await using store = await SecondStore.make()
    await until(async () => (await laptop.json<SearchResult>('search', 'tool')).artifacts.length > 0, {
      what: 'it is known',
    })
    expect(await store.realise(built.root, await takeFrom(laptop))).toMatchObject({ ok: true })
    for (const name of ['app', 'tool']) await says(ci, 'unpublish', name)
    await until(async () => (await laptop.json<SearchResult>('search')).artifacts.length === 0, {
      what: 'nothing is published',
    })
    laptop = await lab.restart(laptop, { flags: ['--no-open'] })
    // Only the signature of ci can get this push accepted.
    execFileSync('nix-store', ['--delete', built.root], { stdio: 'ignore' })
    const copy = [
      'copy',
      '--from',
      store.directory,
      '--to',
      `${(await takeFrom(laptop)).substituters[0]}/in/home`,
      built.root,
    ]
    execFileSync('nix', ['--extra-experimental-features', 'nix-command', ...copy], { stdio: 'pipe' })
    const pushed = basename(built.root)
    await until(async () => (await laptop.run('pin', pushed)).code === 0, { what: 'the push is published' })
    await says(ci, 'policy', 'set', lab.file('ending.toml', GRANTS), '--yes')
    await until(async () => (await laptop.json<ArtifactDetail>('show', pushed)).refused, {
      what: 'the push depends on ci',
    })
    expect(await refuses(laptop, 'pin', pushed)).toContain('which this agent does not trust')
    await says(ci, 'policy', 'set', lab.file('back.toml', SIGNING), '--yes')
    await ci.json('publish', closure.root, '--name', 'app')
  })

  it('of a second network count for commands that name it, but for Nix only in trusted_networks', async () => {
    const office = await lab.start({ name: 'office', flags: ['--no-open'] })
    const { id } = await office.json<{ id: string }>('network', 'create', 'work')
    await joinWith(laptop, await invite(office))
    await using built = await NixClosure.make({ paths: 1 })
    await office.json('publish', built.root, '--name', 'report')
    const advice = async () => (await laptop.run('show', 'report', '--network', 'work')).stdout
    await expect.poll(advice).toContain(`add "${id}" to trusted_networks`)
    await says(laptop, 'pin', 'report', '--network', 'work')
    const outcome = async () => {
      await using store = await SecondStore.make()
      const { ok } = await store.realise(built.root, await takeFrom(laptop))
      return { ok, isListed: (await says(laptop, 'trust', 'ls')).includes('member office.work') }
    }
    expect(await outcome()).toEqual({ ok: false, isListed: false })
    laptop = await lab.restart(laptop, { flags: ['--no-open', '--trusted-networks', id] })
    expect(await outcome()).toEqual({ ok: true, isListed: true })
    await says(laptop, 'network', 'leave', 'work', '--force')
  })

  it('are as many as the configuration requires', async () => {
    await says(ci, 'policy', 'set', lab.file('again.toml', SIGNING), '--yes')
    laptop = await lab.restart(laptop, { flags: ['--no-open', '--require-signatures', '2'] })
    await until(async () => (await shown().catch(() => undefined))?.refused, { what: 'it is refused' })
    expect((await shown()).refused).toContain('which this agent trusts; it needs signatures by 2 different keys')
    expect(await installs()).toBe(false)
  })

  it('stop being believed when they leave, or by a key added by hand, when they are revoked', async () => {
    const keys = () => says(ci, 'trust', 'ls')
    for (const verb of ['content:publish', 'content:sign']) await says(ci, 'allow', 'everyone', verb)
    await until(async () => (await laptop.run('publish', closure.root, '--name', 'copy')).code === 0, {
      what: 'it may publish',
    })
    await expect.poll(keys).toContain('member laptop')
    const { peerId } = await laptop.status()
    const { signer = '' } = await laptop.json<ArtifactDetail>('show', 'laptop/copy')
    await says(ci, 'trust', 'add', signer)
    await says(laptop, 'network', 'leave', 'home', '--yes')
    await expect.poll(keys).not.toContain('member laptop')
    expect(await keys()).toContain(signer)
    await says(ci, 'member', 'revoke', peerId, '--yes')
    expect(await keys()).not.toContain(signer)
  })
})
