/** A stranger publishes somebody else's CID under a name of its own. */
import { createHash, randomBytes } from 'node:crypto'
import { existsSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import type { SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import { fileCid } from '../../../protocols/artifact/artifact.ts'
import { Bundle, RealAgent, until } from '../../support/agents.ts'
import { EvilPeer } from '../../support/evil-peer.ts'

it('neither names the file of `agent get CID` nor is asked before the publisher that the user named', async () => {
  using bundle = await Bundle.build()
  const { entry, env } = bundle
  await using publisher = await RealAgent.start({ name: 'publisher', entry, env })
  await using user = await RealAgent.start({ name: 'user', bootstrap: [await publisher.address()], entry, env })
  await using stranger = await EvilPeer.start({ bootstrap: await user.address() })
  const bytes = randomBytes(1_000)
  const digest = createHash('sha256').update(bytes).digest('hex')
  const cid = fileCid(digest)
  writeFileSync(join(publisher.state, 'notes'), bytes)
  await publisher.json('publish', join(publisher.state, 'notes'))
  stranger.hold(bytes)
  stranger.announce('conftest.py', { type: 'file', cid, sizeBytes: bytes.byteLength, description: '' })
  for (const name of ['notes', 'conftest.py'])
    await until(async () => (await user.json<SearchResult>('search', name)).artifacts.length > 0, { what: name })

  await user.json('get', `${(await publisher.status()).peerId}/notes`, '--to', user.state)
  expect(stranger.asked.get(digest)).toBeUndefined()
  await user.json('get', cid.toString(), '--to', user.state)
  expect(existsSync(join(user.state, cid.toString()))).toBe(true)
})
