/** No port that the agent listens on can be offered as a service. The kernel supplies the list, so a new listener fails here until its Part names it. */
import { Resolver } from 'node:dns/promises'
import { once } from 'node:events'
import { connect } from 'node:net'
import { expect, test } from 'vitest'
import type { DnsConfView } from '../../../agent/features/services/names/schemas.ts'
import { socketsOf } from '../../../agent/linux/sockets/bound-sockets.ts'
import { freePort, RealAgent, until } from '../../support/agents.ts'

const SOCKS_HELLO = [5, 1, 0]
const SOCKS_UDP_ASSOCIATE = [5, 3, 0, 1, 0, 0, 0, 0, 0, 0]

/** The kernel writes IPv4 addresses backwards in hex. The IPv6 listeners here are all on `::`. */
function hostOf(address: string): string {
  return address.length === 8 ? Buffer.from(address, 'hex').reverse().join('.') : '::1'
}

test('every TCP and UDP port of the agent is refused as a service', async () => {
  const [proxy, forward] = [await freePort(), await freePort()]
  await using agent = await RealAgent.start({
    name: 'a',
    mdns: true,
    listen: ['/ip4/127.0.0.1/tcp/0', '/ip4/127.0.0.1/udp/0/quic-v1'],
    loopback: { proxy: `127.0.0.1:${proxy}`, dns: '127.0.0.1:0' },
    flags: ['--no-open', '--endpoint=127.0.0.1:0', '--reflect=0', '--lanes=0', `--forwards=web=127.0.0.1:${forward}`],
  })
  await agent.json('network', 'create', 'home')
  await agent.client.post('services', { name: 'web', port: await freePort(), check: 'none' })
  const resolver = new Resolver()
  resolver.setServers([(await agent.client.get<DnsConfView>('dns-conf')).address])
  await until(() => resolver.resolve4('web.home.internal').catch(() => undefined), { what: () => 'web has an address' })
  const socks = connect(proxy, '127.0.0.1')
  using _closing = { [Symbol.dispose]: () => socks.destroy() }
  for (const request of [SOCKS_HELLO, SOCKS_UDP_ASSOCIATE]) {
    socks.write(Uint8Array.from(request))
    const [answer] = await once(socks, 'data')
    expect(answer[1]).toBe(0)
  }

  const listeners = [...socketsOf(agent.pid, 'tcp'), ...socketsOf(agent.pid, 'udp')]
  // Peers, bulk connections, HTTP, the proxy, DNS, the endpoint, the forward and the range of names.
  expect(listeners.filter(({ protocol }) => protocol === 'tcp').length).toBeGreaterThanOrEqual(8)
  // QUIC, STUN twice, DNS, SOCKS and mDNS.
  expect(listeners.filter(({ protocol }) => protocol === 'udp').length).toBeGreaterThanOrEqual(6)
  const offered: string[] = []
  for (const { protocol: proto, address, port } of listeners) {
    const host = hostOf(address)
    const request = { name: `own-${offered.length}`, host, port, proto, check: 'none' }
    const answer = await agent.client.post('services', request).catch((error: Error) => error.message)
    if (!String(answer).includes('a port of the agent itself')) offered.push(`${proto} ${host}:${port}`)
  }
  expect(offered).toEqual([])
})

test('so is a port for peers that it does not announce', async () => {
  const [hidden, lan] = [await freePort(), await freePort()]
  const flags = ['--no-open', `--listen=/ip4/127.0.0.1/tcp/${hidden}`, `--listen=/ip4/0.0.0.0/tcp/${lan}`]
  await using agent = await RealAgent.start({ name: 'nas', flags })
  await agent.json('network', 'create', 'home')
  const request = { name: 'own', port: hidden, check: 'none' }
  await expect(agent.client.post('services', request)).rejects.toThrow('a port of the agent itself')
})
