/** The agent's own ports, however their address is written. */
import { execFileSync } from 'node:child_process'
import { networkInterfaces } from 'node:os'
import { expect, it } from 'vitest'
import { isOwnPort, metadataReason, reaches } from '../../../../../agent/features/services/offers/own-ports.ts'
import { needs } from '../../../../support/needs.ts'

const OWN = [7478, undefined]

it('are own at every address of this machine, and nowhere else', () => {
  const ours = Object.values(networkInterfaces()).flatMap((all) => all?.map(({ address }) => address) ?? [])
  for (const host of [
    '127.0.0.1',
    '127.8.9.1',
    'localhost',
    'LOCALHOST',
    '::1',
    '0.0.0.0',
    '::',
    '::ffff:127.0.0.1',
    '::ffff:7f00:1',
    '0:0:0:0:0:0:0:1',
    '::1%lo',
    ...ours,
    ...ours.filter((address) => address.includes(':')).map((address) => `${address}%eth0`),
  ]) {
    expect([host, isOwnPort({ host, port: 7478 }, OWN)]).toEqual([host, true])
    expect([host, isOwnPort({ host, port: 8080 }, OWN)]).toEqual([host, false])
  }
  expect(isOwnPort({ host: '192.0.2.7', port: 7478 }, OWN)).toBe(false)
})

it('are own on a device without a carrier, in a local range, and by multicast', needs('namespaces'), () => {
  const own = ['172.17.0.1', '172.17.0.9', '::ffff:ac11:1', '198.51.100.7', 'fd00:1::1', 'fd00:2::7', '224.0.0.1']
  const others = ['172.17.0.2', '198.51.101.7', 'fd00:1::2', 'fd00:3::7']
  const module = new URL('../../../../../agent/features/services/offers/own-ports.ts', import.meta.url).href
  const script = `const { isOwnPort } = await import('${module}')
    console.log(process.argv.slice(1).filter((host) => isOwnPort({ host, port: 1 }, [1])).join(' '))`
  const setup = `ip link set lo up; ip link add idle type veth peer other; ip link set idle up
    ip address add 172.17.0.1/16 dev idle; ip address add 172.17.0.9/16 dev idle; ip address add fd00:1::1/64 dev idle nodad
    ip route add local 198.51.100.0/24 dev lo; ip route add local fd00:2::/64 dev lo; exec "$@"`
  const words = ['--net', 'sh', '-ec', setup, 'sh', process.execPath, '-e', script, ...own, ...others]
  expect(execFileSync('unshare', words, { encoding: 'utf8' }).trim()).toBe(own.join(' '))
})

it('of a forward are own only at its address', () => {
  const hosts = ['127.0.0.1', 'localhost', '0.0.0.0', '::ffff:127.0.0.1', '127.0.0.2', '192.0.2.7']
  const reaching = (bound: string) => hosts.filter((host) => reaches({ host, port: 80 }, { host: bound, port: 80 }))
  expect(reaching('127.0.0.1')).toEqual(hosts.slice(0, 4))
  for (const any of ['::', '0::0', '::ffff:0.0.0.0']) expect(reaching(any)).toEqual(hosts.slice(0, 5))
})

it('knows a metadata service by its name, which may not resolve yet', () => {
  expect(metadataReason({ host: 'Metadata.google.internal.', port: 80 })).toContain('metadata service')
  expect(metadataReason({ host: 'host.docker.internal', port: 80 })).toBeUndefined()
})
