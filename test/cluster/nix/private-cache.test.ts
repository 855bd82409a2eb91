/** A NAR that took a login goes only to members that got its narinfo with a login too: any other would serve it to all its users. */
import { expect, test } from 'vitest'
import { formatNarinfo } from '../../../agent/features/nix/formats/narinfo.ts'
import { FakeNix, hashPartOf } from '../../agent/features/nix/nix-database.ts'
import { UpstreamServer } from '../../agent/features/nix/upstream-server.ts'
import type { RealAgent } from '../../support/agents.ts'
import { allSee, invite, joinWith, Lab } from '../members.ts'

test('a public cache that repeats a private narinfo gets no NAR from members', async () => {
  using nix = new FakeNix()
  await using lab = await Lab.open()
  await using locked = await UpstreamServer.start()
  await using open = await UpstreamServer.start(locked.key)
  const path = await nix.add('secret', 's'.repeat(2_000_000))
  const info = await locked.add(nix.store, path)
  await open.add(nix.store, path)
  locked.authorization = `Basic ${btoa('alice:s3cret')}`
  open.misbehaves = 'loses'
  const netrc = lab.file('netrc', 'machine 127.0.0.1 login alice password s3cret\n')
  const start = (name: string, ...flags: string[]) =>
    lab.start({
      name,
      env: { NIX_STORE_DIR: nix.directory },
      flags: ['--trusted-keys', locked.key.publicKey.text, ...flags],
    })
  const withLogin = ['--upstreams', `${locked.url}?network=home`, '--netrc-file', netrc]
  const [a, b, c] = await Promise.all([
    start('a', ...withLogin),
    start('b', ...withLogin),
    start('c', '--upstreams', open.url),
  ])
  await a.json('network', 'create', 'home')
  for (const agent of [b, c]) await joinWith(agent, await invite(a))
  await allSee([a, b, c], ['a', 'b', 'c'])
  const statuses = async (agent: RealAgent) => {
    const { http } = await agent.status()
    const statusOf = async (file = '') => {
      const response = await fetch(`${http}/nix/${file}`)
      await response.arrayBuffer()
      return response.status
    }
    return [
      await statusOf(`${hashPartOf(path)}.narinfo`),
      await statusOf(/^URL: (.*)$/m.exec(formatNarinfo(info))?.[1]),
    ]
  }

  expect(await statuses(a)).toEqual([200, 200])
  expect(await statuses(b)).toEqual([200, 200])
  expect(locked.nars).toHaveLength(1)
  expect(await statuses(c)).toEqual([200, 404])
})
