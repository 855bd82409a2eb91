/** The root helper between Podman and an agent that has been taken over. */
import { once } from 'node:events'
import { chownSync, mkdirSync, renameSync, symlinkSync } from 'node:fs'
import { createServer, type IncomingMessage, request } from 'node:http'
import { json } from 'node:stream/consumers'
import { expect, it } from 'vitest'
import { USER_HEADER } from '../../../agent/linux/sockets/socket-peer.ts'
import { connectDisks } from '../../../agent/system/helpers/volumes/client.ts'
import { IMAGE_BYTES_MIN } from '../../../agent/system/helpers/volumes/disks.ts'
import { startHelper } from '../../agent/features/volumes/helper.ts'
import { needs } from '../../support/needs.ts'
import { PODMAN_UID } from '../../support/podman.ts'
import { NOBODY } from '../../support/users.ts'

it('lets the agent name only the caller’s own mounts, and no other socket', needs('btrfs'), async () => {
  await using helper = await startHelper()
  const [disks, id] = [connectDisks(helper.socket), 'a'.repeat(32)]
  await disks.mount(id, IMAGE_BYTES_MIN)
  await disks.checkOut(id, undefined)
  const [own, others] = [await disks.expose(id, 0), await disks.expose(id, PODMAN_UID)]
  const unmounted = own.replace(id, 'b'.repeat(32))
  mkdirSync(unmounted)

  let says: unknown
  const users: unknown[] = []
  await using agent = createServer((incoming, response) => {
    users.push(incoming.headers[USER_HEADER])
    response.end(JSON.stringify(says))
  })
  await once(agent.listen(helper.agentSocket), 'listening')
  const ask = async (verb: string, reply: unknown) => {
    says = reply
    const [socketPath, headers] = [helper.driverSocket, { [USER_HEADER]: PODMAN_UID }]
    const outgoing = request({ socketPath, method: 'POST', path: `/VolumeDriver.${verb}`, headers, agent: false })
    return json(((await once(outgoing.end('{"Name":"db"}'), 'response')) as [IncomingMessage])[0])
  }
  const refusal = (text: string) => ({ Err: expect.stringContaining(text) })

  expect(await ask('Mount', { Mountpoint: own, mountpoint: '/etc' })).toEqual({ Mountpoint: own })
  expect(users).toEqual(['0'])
  for (const Mountpoint of ['/etc', others, unmounted, `${own}/link`, `${own}/link/../../${id}`, [own], undefined])
    expect(await ask('Mount', { Mountpoint })).toEqual(refusal('not a volume mounted for this user'))
  const Volume = { Name: 'db', Mountpoint: '/etc', Status: { attached: 'a\x1bb', more: 1 } }
  expect(await ask('Path', Volume)).toEqual({})
  expect(await ask('Get', { Volume })).toEqual({ Volume: { Name: 'db', Status: { attached: 'a b', copies: '' } } })
  expect(await ask('List', { Volumes: [{ Name: 'pgdata' }] })).toEqual({ Volumes: [{ Name: 'db' }] })
  expect(await ask('Create', 'x'.repeat(2 ** 20))).toEqual(refusal('longer than'))

  users.length = 0
  chownSync(helper.agentSocket, NOBODY, NOBODY)
  expect(await ask('Create', {})).toEqual(refusal('own socket'))
  chownSync(helper.agentSocket, 0, 0)
  renameSync(helper.agentSocket, `${helper.agentSocket}.other`)
  symlinkSync(`${helper.agentSocket}.other`, helper.agentSocket)
  expect(await ask('Create', {})).toEqual(refusal('own socket'))
  expect(users).toEqual([])
})

it(
  'keeps Podman’s volumes and counts right while the agent is down, or has lost a volume',
  needs('btrfs'),
  async () => {
    await using helper = await startHelper()
    const calls: unknown[] = []
    let isDeleted = false
    await using agent = createServer(({ url }, response) => {
      calls.push(url)
      response.statusCode = isDeleted && url === '/VolumeDriver.Get' ? 500 : 200
      response.end(JSON.stringify({ Err: 'there is no such volume' }))
    })
    const ask = async (path: string, Name = 'db') => {
      const outgoing = request({ socketPath: helper.driverSocket, method: 'POST', path, agent: false })
      return json(((await once(outgoing.end(JSON.stringify({ Name })), 'response')) as [IncomingMessage])[0])
    }
    const problem = (text: string) => ({ Volume: { Name: 'db', Status: { problem: expect.stringContaining(text) } } })
    await once(agent.listen(helper.agentSocket), 'listening')
    await ask('/VolumeDriver.Create')
    await once(agent.close(), 'close')
    await helper.restart({ reboot: true })

    expect(await ask('/Plugin.Activate')).toEqual({ Implements: ['VolumeDriver'] })
    expect(await ask('/VolumeDriver.List')).toEqual({ Volumes: [{ Name: 'db' }] })
    expect(await ask('/VolumeDriver.Get')).toEqual(problem('the agent is not running'))
    expect(await ask('/VolumeDriver.Unmount')).toEqual({})
    expect(await ask('/VolumeDriver.Mount')).toEqual({ Err: expect.stringContaining('the agent is not running') })

    isDeleted = true
    await once(agent.listen(helper.agentSocket), 'listening')
    await expect.poll(() => calls, { timeout: 30_000 }).toEqual(['/VolumeDriver.Create', '/VolumeDriver.Unmount'])
    expect(await ask('/VolumeDriver.Get')).toEqual(problem('no such volume'))
    expect(await ask('/VolumeDriver.Get', 'other')).toEqual({ Err: 'there is no such volume' })
    await ask('/VolumeDriver.Remove')
    expect(await ask('/VolumeDriver.List')).toEqual({ Volumes: [] })
  },
)

it('remembers a limited number of unmounts that the agent has missed', needs('btrfs'), async () => {
  await using helper = await startHelper()
  const unmount = async (Name: string) => {
    const outgoing = request({ socketPath: helper.driverSocket, method: 'POST', path: '/VolumeDriver.Unmount' })
    return json(((await once(outgoing.end(JSON.stringify({ Name })), 'response')) as [IncomingMessage])[0])
  }
  for (let nth = 0; nth < 1_024; nth++) expect(await unmount(`v${nth}`)).toEqual({})
  expect(await unmount('more')).toHaveProperty('Err')
})
