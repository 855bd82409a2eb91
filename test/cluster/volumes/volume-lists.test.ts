/** Any member may ask a machine for its plain volumes, which is slow work for Podman. */
import { once } from 'node:events'
import { createServer } from 'node:http'
import { expect, test } from 'vitest'
import { ownerOf } from '../../../agent/features/apps/host/host.ts'
import { until } from '../../support/agents.ts'
import { soon } from '../../support/waiting.ts'
import { allSee, invite, joinWith, Lab, says } from '../members.ts'

test('a member has Podman list the volumes once at a time, and does not keep others waiting', async () => {
  await using lab = await Lab.open()
  const held: (() => void)[] = []
  let isHolding = false
  await using podman = createServer((request, response) => {
    if (isHolding && request.url?.includes('/volumes/json')) held.push(() => response.end('[]'))
    else response.end('[]')
  })
  await once(podman.listen(lab.path('podman.sock')), 'listening')
  const nas = await lab.start({ name: 'nas', flags: ['--no-open', '--podman', lab.path('podman.sock')] })
  const pi = await lab.start({ name: 'pi', bootstrap: [await nas.address()], flags: ['--no-open'] })
  await nas.json('network', 'create', 'home', '--as', 'nas')
  await joinWith(pi, await invite(nas), '--as', 'pi')
  await allSee([nas, pi], ['nas', 'pi'])
  isHolding = true
  const hangUp = new AbortController()
  const ask = (signal: AbortSignal) => pi.client.get('plain-volumes', { node: 'nas' }, signal).catch(String)
  const purge = () => pi.client.delete('projects/shop/volumes', {}, hangUp.signal).catch(String)
  const asked = Array.from({ length: 8 }, () => [ask(hangUp.signal), purge()]).flat()
  await until(() => held.length > 0, { what: 'Podman is asked' })
  hangUp.abort()
  await Promise.all(asked)
  const again = ask(soon())
  // Behind those requests on the same connection.
  await says(pi, 'ping', 'nas')
  expect(held).toHaveLength(1)
  isHolding = false
  await says(nas, 'volume', 'ls', '--node', 'nas')
  held[0]?.()
  expect(await again).toEqual({ volumes: [], skipped: [] })
})

test('a revoked machine still lists its own volumes', async () => {
  await using lab = await Lab.open()
  const volumes: { Name: string }[] = []
  await using podman = createServer(({ url }, response) =>
    response.end(JSON.stringify(url?.includes('/volumes/json') ? volumes : [])),
  )
  await once(podman.listen(lab.path('podman.sock')), 'listening')
  const nas = await lab.start({ name: 'nas', flags: ['--no-open'] })
  const pi = await lab.start({ name: 'pi', flags: ['--no-open', '--podman', lab.path('podman.sock')] })
  const { id } = await nas.json<{ id: string }>('network', 'create', 'home', '--as', 'nas')
  await joinWith(pi, await invite(nas), '--as', 'pi')
  await allSee([nas, pi], ['nas', 'pi'])
  const { peerId } = await pi.status()
  volumes.push({ Name: `${ownerOf(peerId, id)}-volume-data` })
  await says(nas, 'member', 'revoke', 'pi', '--yes')
  await expect.poll(() => pi.run('status').then(({ stdout }) => stdout)).toContain('`agent volume ls --network home`')
  for (const flags of [[], ['--node', peerId]]) expect(await says(pi, 'volume', 'ls', ...flags)).toMatch(/^data /m)
  expect((await pi.run('volume', 'ls', '--node', 'pi')).stderr).toContain('Leave out --node')
  expect(await says(pi, 'volume', 'rm', 'data', '--yes')).toContain('data')
})
