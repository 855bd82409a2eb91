/** Anybody can claim to have a well-known store path. A member's agent does not tell such a stranger what its Nix is looking for. */
import { expect, test } from 'vitest'
import type { SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import { CACHE_NIXOS_ORG } from '../../../agent/features/nix/keys.ts'
import { manifestCid, pathPrefix } from '../../../protocols/artifact/artifact.ts'
import { RealAgent, until } from '../../support/agents.ts'
import { EvilPeer } from '../../support/evil-peer.ts'

test('a stranger is asked for a store path only outside closed networks, or if the user trusts its key', async () => {
  await using agent = await RealAgent.start({ name: 'laptop' })
  await using evil = await EvilPeer.start({ bootstrap: await agent.address() })
  const key = evil.cacheKey.publicKey.text
  const signers = { a: key, b: key, c: CACHE_NIXOS_ORG }
  for (const [letter, signer] of Object.entries(signers)) {
    const [hashPart, cid] = [letter.repeat(32), manifestCid(Buffer.from(letter))]
    const claim = { root: `/nix/store/${hashPart}-glibc`, paths: Uint8Array.from(pathPrefix(hashPart)), signer }
    evil.announce(letter, { type: 'nix', cid, signatures: cid, sizeBytes: 1, description: '', ...claim })
  }
  await until(async () => (await agent.client.get<SearchResult>('search')).artifacts.length === 3, {
    what: () => 'the decoys are known',
  })
  const { http } = await agent.status()
  const lookUp = async (letter: string) => {
    const response = await fetch(`${http}/nix/${letter.repeat(32)}.narinfo`)
    await response.arrayBuffer()
    expect(response.status).toBe(404)
  }
  const isAskedFor = (count: number) => until(async () => evil.asked.size >= count, { what: () => 'it is asked' })

  await lookUp('a')
  await isAskedFor(1)
  await agent.json('network', 'create', 'home')
  await lookUp('b')
  await lookUp('c')
  expect(evil.asked.size).toBe(1)
  await agent.json('trust', 'add', key)
  await lookUp('b')
  await isAskedFor(2)
})
