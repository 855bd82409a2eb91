/** A member tries to get and stay between two others in the VPN. They have no direct path, so any that it offers is better than their mesh. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { says } from '../../cluster/members.ts'
import { SOURCES, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { NatLab } from '../nat-lab.ts'
import { openVpnLab, type VpnLab } from '../vpn-lab.ts'

const HOSTILE = new URL('hostile-relay.ts', import.meta.url).href
const NAS = '45.10.0.11'
/** Several rounds of pings and pongs. One would be enough for the ends to learn a path and prove it. */
const PROBES = 16

describe('a relay that passes on nothing but probes', needs('namespaces', 'wireguard'), () => {
  let nat: NatLab
  let net: VpnLab<'laptop' | 'nas' | 'eve'>
  let address: string
  const manage = (line: string) => says(net.agents.laptop, ...line.split(' '), '--yes')
  const isOffThePath = async () => {
    await net.whenPath('laptop', 'nas', 'mesh')
    await expect.poll(() => net.pings('laptop', address)).toBe(true)
  }

  beforeAll(async () => {
    nat = NatLab.make()
    const [nas, eve] = [nat.addHost('nas', 'public', NAS), nat.addHost('eve', 'public', '45.10.0.66')]
    net = await openVpnLab({ laptop: nat.relay, nas, eve })
    const env = { NODE_OPTIONS: `--import=${HOSTILE}` }
    net.agents.eve = await net.lab.restart(net.agents.eve, { entry: SOURCES, env })
    await net.block('laptop', NAS)
    await net.up()
    ;({ address } = await net.addressOf('nas'))
  })
  afterAll(async () => {
    await net?.[Symbol.asyncDispose]()
    nat?.[Symbol.dispose]()
  })

  test('cannot pass for a path without a relay', async () => {
    await net.whenPath('laptop', 'nas', 'carried')
    const passed = () => net.agents.eve.logged('hostile.probe_passed').length
    const before = passed()
    // Traffic makes the ends probe more often.
    await expect.poll(() => net.pings('laptop', address).then(passed)).toBeGreaterThan(before + PROBES)
    expect((await net.whenPath('laptop', 'nas', () => true)).path).toBe('carried')
  })

  test('loses its place with the grant, although it keeps the circuit open', async () => {
    await manage('deny everyone relay:use')
    await isOffThePath()
  })

  test('cannot make up a circuit without the grant', async () => {
    const { eve } = net.agents
    eve.signal('SIGUSR2')
    const { refusals } = await until(() => eve.logged('hostile.made_up')[0], { what: 'both ends have answered' })
    expect(refusals).toEqual(['the peer refused: denied', 'the peer refused: malformed'])
    await isOffThePath()
  })

  test('loses its place when it is revoked', async () => {
    await manage('policy undo')
    await net.whenPath('laptop', 'nas', 'carried')
    await manage('member revoke eve')
    await isOffThePath()
  })
})
