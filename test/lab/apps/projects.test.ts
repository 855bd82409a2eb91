/** A compose project as one unit, with real Podmans and replicated volumes: rollback, move, drain, failover and recovery by hand. */
import { mkdirSync, writeFileSync } from 'node:fs'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { InstanceList } from '../../../agent/features/apps/schemas.ts'
import { allSee, refuses, says } from '../../cluster/members.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { openVolumeAppLab, type VolumeAppLab } from '../volume-app-lab.ts'

const TAKEOVER = { timeout: 150_000, interval: 250 }

const shop = ({ version = '1', failover = true }) => `
name: shop
x-undernet: { failover: ${failover}, directory: { size: 256M } }
x-server: &server
  image: team/app:1
  init: true
  restart: unless-stopped
  healthcheck: { test: "true", interval: 1s }
services:
  web:
    <<: *server
    environment: { VERSION: "${version}" }
    volumes: [./uploads:/uploads]
    depends_on: [db]
  db:
    <<: *server
    volumes: [data:/data, "./uploads:/uploads:ro"]
volumes:
  data: { x-undernet: { size: 256M, copies: 1 } }`

describe('a project', needs('rootless podman', 'btrfs'), () => {
  let net: VolumeAppLab
  const write = (directory: string, text: string) => {
    mkdirSync(net.lab.path(directory), { recursive: true })
    writeFileSync(net.lab.path(`${directory}/compose.yaml`), text)
    return net.lab.path(directory)
  }
  const current = async () =>
    (await net.laptop.client.get<InstanceList>('instances')).instances.filter(({ replaced }) => !replaced)
  const places = async () => (await current()).map(({ name, state, node }) => `${name} ${state} ${node}`)
  const allOn = (node: string) => [`shop-db healthy ${node}`, `shop-web healthy ${node}`]
  const standbysAreReady = () =>
    expect.poll(async () => (await current()).map(({ failover }) => failover?.standbys.length)).toEqual([1, 1])
  const inside = (name: string, script: string) => says(net.laptop, 'exec', `shop-${name}`, '--', 'sh', '-c', script)
  const data = () => inside('db', 'cat /data/rows /uploads/photo')

  beforeAll(async () => {
    net = await openVolumeAppLab()
    await pushBusybox(net.laptop, 'home/team/app:1')
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('gets the volumes and the failover that its file asks for, and rolls back only what was updated', async () => {
    const { laptop } = net
    await says(laptop, 'up', write('shop', shop({})), '--node', 'nas')
    expect(await laptop.json('volume', 'show', 'shop--data')).toMatchObject({ copies: 1, sizeBytes: 2 ** 28 })
    await inside('db', 'echo row > /data/rows')
    await inside('web', 'echo photo > /uploads/photo')
    await says(laptop, 'volume', 'set', 'shop--data', '--size', '300MiB')
    await says(laptop, 'up', write('shop', shop({ version: '2' })))
    expect(await says(laptop, 'rollback', 'shop')).toBe('shop-web is healthy on nas.')
    expect(await inside('web', 'echo $VERSION')).toBe('1')
  })

  test('moves with its data', async () => {
    await says(net.laptop, 'move', 'shop', 'pi')
    expect([await places(), await data()]).toEqual([allOn('pi'), 'row\nphoto'])
  })

  test('is handed over whole when its machine is drained', async () => {
    await standbysAreReady()
    await inside('web', 'echo again >> /uploads/photo')
    expect(await says(net.pi.agent, 'drain')).toMatch(/Handed shop-db over to nas.*Handed shop-web over to nas/s)
    await says(net.pi.agent, 'drain', '--end')
    await expect.poll(places).toEqual(allOn('nas'))
    expect(await data()).toBe('row\nphoto\nagain')
  })

  test('fails over whole after a power cut, and has its health checked there', async () => {
    await standbysAreReady()
    await net.nas.powerOff()
    await expect.poll(places, TAKEOVER).toEqual(allOn('pi'))
    expect(await data()).toBe('row\nphoto\nagain')
    const update = ['up', write('shop', shop({ version: '3' }))]
    expect(await refuses(net.laptop, ...update)).toMatch(/failover needs 3 members.*add --force/s)
    expect((await net.laptop.run(...update, '--force')).stderr).toContain('shop has no failover until')
    expect(await inside('web', 'echo $VERSION')).toBe('3')
    await net.nas.powerOn()
    await allSee([net.laptop, net.nas.agent, net.pi.agent], ['laptop', 'nas', 'pi'])
  })

  test('is recovered without failover by `up --force` on another member', async () => {
    const { laptop, nas, pi } = net
    await expect.poll(async () => (await laptop.client.get<InstanceList>('instances')).instances).toHaveLength(2)
    await says(laptop, 'up', write('shop', shop({ failover: false })))
    await inside('db', 'echo later >> /data/rows')
    for (const volume of ['shop--data', 'shop--directory']) await says(laptop, 'volume', 'save', volume)
    await pi.powerOff()
    await expect.poll(() => says(nas.agent, 'ps'), TAKEOVER).toContain('node offline')
    const checkout = write('checkout', shop({ failover: false }))
    expect(await refuses(laptop, 'up', net.lab.path('shop'))).toMatch(/on pi, which is offline.*--force/s)
    const unrelated = write('other', 'name: shop\nservices: { notes: { image: team/app:1 } }')
    expect(await refuses(nas.agent, 'up', unrelated, '--force')).toContain('was deployed from')
    await says(nas.agent, 'up', checkout, '--force')
    await expect.poll(places).toEqual(allOn('nas'))
    expect(await data()).toBe('row\nlater\nphoto\nagain')
  })
})
