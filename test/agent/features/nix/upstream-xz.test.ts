/** There is only one built-in xz decoder, so a reader without rights must not be able to stall it. */
import { expect, it, vi } from 'vitest'
import { hasXzProgram } from '../../../../agent/base/compression.ts'
import { soon } from '../../../support/waiting.ts'
import { Receiver } from './cache.ts'
import { FakeNix, hashPartOf } from './nix-database.ts'
import { UpstreamServer } from './upstream-server.ts'

vi.mock('../../../../agent/base/compression.ts', { spy: true })

it.each([
  { compression: 'xz', hasProgram: false, mayPush: false, isOffered: false },
  { compression: 'xz', hasProgram: false, mayPush: true, isOffered: true },
  { compression: 'xz', hasProgram: true, mayPush: false, isOffered: true },
  { compression: 'zstd', hasProgram: false, mayPush: false, isOffered: true },
])('streams from the built-in decoder only to those who may push: %j', async (given) => {
  vi.mocked(hasXzProgram).mockResolvedValue(given.hasProgram)
  using nix = new FakeNix()
  await using upstream = await UpstreamServer.start()
  await using here = new Receiver(nix.store, { urls: [upstream.url], limits: { narinfoMs: 30_000, slowMs: 30_000 } })
  here.trust.add(upstream.key.publicKey.text)
  const root = await nix.add('root', 'never read')
  const { narHash } = await upstream.add(nix.store, root, 'zstd', given.compression)
  const stream = here.upstreams.streamOf(narHash, hashPartOf(root), soon(), given.mayPush)
  if (given.isOffered) expect(await stream).toBeTypeOf('function')
  else await expect(stream).rejects.toThrow('needs the program `xz`')
})
