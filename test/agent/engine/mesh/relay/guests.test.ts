/** Guests of a relay over real hosts on loopback: carried to whose pass they have, and let in for nothing else. */
import { once } from 'node:events'
import { type AddressInfo, connect, createServer } from 'node:net'
import { pipeline } from 'node:stream'
import { multiaddr } from '@multiformats/multiaddr'
import { expect, it, onTestFinished, vi } from 'vitest'
import { GUEST_MS_MAX } from '../../../../../agent/engine/mesh/admission/admitted.ts'
import { Guests, guestAddress } from '../../../../../agent/engine/mesh/relay/guests.ts'
import { Relays } from '../../../../../agent/engine/mesh/relay/relays.ts'
import { hexOf } from '../../../../../protocols/hex.ts'
import { encodePass } from '../../../../../protocols/membership/pass.ts'
import { RELAY_GUEST_PROTOCOL } from '../../../../../protocols/relay/exchange.ts'
import type { TestNetwork } from '../../../../protocols/membership/people.ts'
import { soon } from '../../../../support/waiting.ts'
import { type MemberHost, makeNetwork, startMember } from '../member-hosts.ts'
import { join, quiet, until } from '../nodes.ts'

type Station = MemberHost & { relays: Relays; guests: Guests }

async function station(name: string, networks: readonly TestNetwork[], issues: () => boolean): Promise<Station> {
  const member = await startMember(name, networks, false)
  const relays = new Relays({ host: member.host, carries: true, log: quiet })
  for (const network of networks) {
    const scope = member.streams.of(network.id)
    await relays.serve(hexOf(network.id), {
      scope,
      mayUse: (peerId) => scope.connected().includes(peerId),
      isMember: (peerId) => scope.connected().includes(peerId),
      issues,
      relaysOf: () => [],
    })
  }
  const guests = await Guests.start({ host: member.host, gate: member.gate, relays, log: quiet })
  onTestFinished(() => relays[Symbol.asyncDispose]())
  return { ...member, relays, guests }
}

/** Somebody who makes tokens and is connected with a relay, and a newcomer who can dial the relay only. */
async function parts(issues = () => true) {
  const network = makeNetwork()
  const all = [await station('issuer', [network], issues), await station('relay', [network], issues)]
  const [issuer, relay] = all as [Station, Station]
  const newcomer = await station('newcomer', [], () => false)
  await join(issuer.host, relay.host)
  await until('the relay knows the issuer', () => relay.streams.of(network.id).connected().length === 1)
  const pass = encodePass({ network: network.id, expires: Date.now() + 60_000 }, issuer.key).bytes
  const [own = ''] = relay.host.addresses()
  const token = { addresses: [guestAddress(multiaddr(own), relay.peerId)], pass }
  return { network, issuer, relay, newcomer, token }
}

it('a newcomer comes as far as the issuer, where his token decides, and nobody at the relay hears of him', async () => {
  const { network, issuer, relay, newcomer, token } = await parts()
  // He has no token here: the issuer refuses him, in a hello that went through the relay.
  await expect(newcomer.guests.reach(token, issuer.peerId, soon())).rejects.toMatchObject({
    code: 'not-allowed',
    message: expect.stringContaining(issuer.peerId),
  })
  expect(newcomer.gate.admitted(relay.peerId)?.guest).toBeDefined()
  expect(relay.streams.of(network.id).connected()).toEqual([issuer.peerId])
  expect(newcomer.gate.admitted(relay.peerId)).toMatchObject({ open: false, members: [] })
  await until('nothing is carried any more', () => relay.relays.carriedCount === 0)
  // As a member, he is in: by a certificate, which a token would have brought.
  newcomer.party.join(network, network.certify(newcomer.key.publicKey, { name: 'newcomer' }))
  await newcomer.guests.reach(token, issuer.peerId, soon())
  expect(newcomer.gate.memberOf(network.id, issuer.peerId)?.name).toBe('issuer')
  expect(newcomer.host.isDirect(issuer.peerId)).toBe(false)
})

it('a guest is carried to nobody else, and not for who lets nobody in', async () => {
  const { network, issuer, relay, newcomer, token } = await parts()
  const other = await station('other', [network], () => true)
  await join(other.host, relay.host)
  await until('the relay knows both', () => relay.streams.of(network.id).connected().length === 2)
  await expect(newcomer.guests.reach(token, issuer.peerId, soon())).rejects.toMatchObject({ code: 'not-allowed' })
  await expect(newcomer.relays.reachAsGuest(relay.peerId, other.peerId, soon())).rejects.toMatchObject({
    message: expect.stringContaining('refused'),
  })
  const unissuing = await parts(() => false)
  await expect(unissuing.newcomer.guests.reach(unissuing.token, unissuing.issuer.peerId, soon())).rejects.toThrow()
  expect(unissuing.newcomer.gate.admitted(unissuing.relay.peerId)).toBeUndefined()
})

it('a ninth guest of one member replaces the oldest of the most used pass, however many keys its holder makes', async () => {
  const { network, issuer, relay, token } = await parts()
  const comes = async (pass: Uint8Array) => {
    const newcomer = await station('newcomer', [], () => false)
    await newcomer.guests.reach({ ...token, pass }, issuer.peerId, soon()).catch(() => undefined)
    return newcomer.peerId
  }
  const passFor = (ms: number) => encodePass({ network: network.id, expires: Date.now() + ms }, issuer.key).bytes
  const early = await comes(passFor(600_000))
  const greedy: string[] = []
  for (let nth = 0; nth < 8; nth++) greedy.push(await comes(token.pass))
  const late = await comes(passFor(1_200_000))
  expect(relay.gate.guestsOf(issuer.key.publicKey).map(({ peerId }) => peerId)).toEqual([
    early,
    ...greedy.slice(2),
    late,
  ])
  expect(relay.streams.of(network.id).connected()).toEqual([issuer.peerId])
})

it('guests with the same pass share the places by address range', async () => {
  const { issuer, relay, token } = await parts()
  const port = Number(/tcp\/(\d+)/.exec(relay.host.addresses().join())?.[1])
  const comesFrom = async (localAddress: string) => {
    const proxy = createServer((near) => {
      pipeline(near, connect({ host: '127.0.0.1', port, localAddress }), near, () => undefined)
    })
    await once(proxy.listen(0, '127.0.0.1'), 'listening')
    onTestFinished(() => void proxy.close())
    const way = multiaddr(`/ip4/127.0.0.1/tcp/${(proxy.address() as AddressInfo).port}`)
    const newcomer = await station('newcomer', [], () => false)
    const addresses = [guestAddress(way, relay.peerId)]
    await newcomer.guests.reach({ ...token, addresses }, issuer.peerId, soon()).catch(() => undefined)
    return newcomer.peerId
  }
  const early = await comesFrom('127.0.1.1')
  const greedy: string[] = []
  for (let nth = 1; nth <= 8; nth++) greedy.push(await comesFrom(`127.0.2.${nth}`))
  expect(relay.gate.guestsOf(issuer.key.publicKey).map(({ peerId }) => peerId)).toEqual([early, ...greedy.slice(1)])
})

it('does not carry a guest that is still connected when its pass has expired', async () => {
  const { issuer, relay, newcomer, token } = await parts()
  await newcomer.guests.reach(token, issuer.peerId, soon()).catch(() => undefined)
  Object.assign(relay.gate.admitted(newcomer.peerId)?.guest ?? {}, { expires: Date.now() - 1 })
  using carry = vi.spyOn(relay.relays, 'carryGuest')
  await expect(newcomer.relays.reachAsGuest(relay.peerId, issuer.peerId, soon())).rejects.toThrow()
  expect(carry).not.toHaveBeenCalled()
})

it.each(['strangers', 'members without the grant'])(
  'carries eight streams of guests at most, for a minute, even as %s',
  async (kind) => {
    const { network, issuer, relay, newcomer, token } = await parts()
    await newcomer.guests.reach(token, issuer.peerId, soon()).catch(() => undefined)
    const admission = relay.gate.admitted(newcomer.peerId)
    const member = kind === 'strangers' ? undefined : relay.gate.memberOf(network.id, issuer.peerId)
    using _member = vi.spyOn(relay.gate, 'memberOf').mockReturnValue(member)
    using _granted = vi.spyOn(relay.relays, 'mayUse').mockReturnValue(false)
    // As after repeated hellos without the pass.
    using _uncounted = vi.spyOn(relay.gate, 'guestsOf').mockReturnValue([])
    using _admitted = vi.spyOn(relay.gate, 'admitted').mockReturnValue(admission)
    using carry = vi.spyOn(relay.relays, 'carryGuest').mockReturnValue(new Promise(() => undefined))
    using timers = vi.spyOn(globalThis, 'setTimeout')
    const open = () => carry.mock.calls.filter(([stream]) => stream.status === 'open').length
    for (let nth = 1; nth <= 12; nth++) {
      const stream = await newcomer.host.openStream(relay.peerId, RELAY_GUEST_PROTOCOL, soon())
      stream.send(Uint8Array.of(0))
      await until('it is carried', () => carry.mock.calls.length === nth)
      // A connection may have only two streams of this protocol.
      Object.assign(carry.mock.lastCall?.[0] ?? {}, { protocol: 'uncounted' })
    }
    expect(open()).toBe(8)
    for (const [look, ms] of timers.mock.calls.slice()) if (ms === GUEST_MS_MAX) look()
    expect(open()).toBe(0)
  },
)

it('a member who is no guest is not carried as one', async () => {
  const { issuer, relay } = await parts()
  await expect(issuer.relays.reachAsGuest(relay.peerId, relay.peerId, soon())).rejects.toThrow()
})
