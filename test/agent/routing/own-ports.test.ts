/** The agent's own ports, however their address is written. */
import { networkInterfaces } from 'node:os'
import { expect, it } from 'vitest'
import { isOwnPort, reaches } from '../../../agent/routing/own-ports.ts'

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

it('of a forward are own only at its address', () => {
  const hosts = ['127.0.0.1', 'localhost', '0.0.0.0', '::ffff:127.0.0.1', '127.0.0.2', '192.0.2.7']
  const reaching = (bound: string) => hosts.filter((host) => reaches({ host, port: 80 }, { host: bound, port: 80 }))
  expect(reaching('127.0.0.1')).toEqual(hosts.slice(0, 4))
  expect(reaching('::')).toEqual(hosts.slice(0, 5))
})
