/** Nix uploads only the paths that the cache says it lacks. */
import { basename } from 'node:path'
import { expect, test } from 'vitest'
import { CacheKey } from '../../../agent/features/nix/formats/signing.ts'
import type { PathInfo } from '../../../agent/features/nix/store/nix-store.ts'
import { layoutNar } from '../../../protocols/nar/write.ts'
import { FakeNix, hashPartOf } from '../../agent/features/nix/nix-database.ts'
import { readAll } from '../../agent/features/nix/peers.ts'
import { narinfoOf, nix32Of } from '../../agent/features/nix/push.ts'
import { until } from '../../support/agents.ts'
import { Lab, says } from '../members.ts'

test('an unpublished path can be pushed again, although a published one has the same contents', async () => {
  using nix = new FakeNix()
  await using lab = await Lab.open()
  const builder = CacheKey.ephemeral('builder')
  const flags = ['--trusted-keys', builder.publicKey.text]
  const agent = await lab.start({ name: 'a', env: { NIX_STORE_DIR: nix.directory }, flags })
  await says(agent, 'network', 'create', 'home')
  const cache = `${(await agent.status()).http}/nix/in/home`
  const [kept, dropped] = [await nix.add('kept', 'twin'), await nix.add('dropped', 'twin')]
  const urlOf = (path: string) => `${cache}/${hashPartOf(path)}.narinfo`
  for (const path of [kept, dropped]) {
    const info = nix.store.info(path) as PathInfo
    const nar = await readAll(await layoutNar(path))
    const file = `${nix32Of(nar)}.nar`
    await fetch(`${cache}/nar/${file}`, { method: 'PUT', body: nar })
    await fetch(urlOf(path), { method: 'PUT', body: narinfoOf({ ...info, signatures: [builder.sign(info)] }, file) })
  }
  const isPublished = async () => {
    const found = await says(agent, 'search', '--json', '')
    return found.includes(kept) && found.includes(dropped)
  }
  await until(isPublished, { what: 'both paths are published' })

  await says(agent, 'unpublish', basename(dropped))
  expect((await fetch(urlOf(kept), { method: 'HEAD' })).status).toBe(200)
  expect((await fetch(urlOf(dropped), { method: 'HEAD' })).status).toBe(404)
})
