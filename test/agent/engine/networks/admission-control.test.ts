/** Who comes in, and what is told of it, with real connections on loopback. */

import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { peerIdFromString } from '@libp2p/peer-id'
import { multiaddr } from '@multiformats/multiaddr'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { Members } from '../../../../agent/engine/catalog/members.ts'
import { Records } from '../../../../agent/engine/catalog/records.ts'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import type { Membership } from '../../../../agent/engine/credentials/membership.ts'
import type { Host } from '../../../../agent/engine/mesh/host.ts'
import { AdmissionControl } from '../../../../agent/engine/networks/admission-control.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import type { AuditEntry } from '../../../../agent/features/network-admin/audit/schemas.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { SOON_MS_MAX, soon } from '../../../support/waiting.ts'
import { clockAt } from '../catalog/catalog.ts'
import { makeFounder } from '../credentials/homes.ts'
import { memoryDatabase, quiet, startHost } from '../mesh/nodes.ts'

async function start({ open = false } = {}) {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-admission-'))
  const db = openDatabase(join(directory, 'state.db'))
  const key = ephemeralNodeKey()
  const admission = new AdmissionControl({ db, directory, key, open, log: quiet })
  const host = await startHost({ key, gate: admission.gate, open })
  onTestFinished(async () => {
    await host[Symbol.asyncDispose]()
    admission[Symbol.dispose]()
    db.close()
    rmSync(directory, { recursive: true })
  })
  const audited = async (): Promise<AuditEntry[]> => await Array.fromAsync(admission.audit.read())
  return { admission, host, key, peerId: key.peerId, audited }
}

type Node = Awaited<ReturnType<typeof start>>

/** By a token of the first. */
async function admit(issuer: Node, membership: Membership, guest: Node): Promise<void> {
  const { token } = issuer.admission.invitations.create({ membership, addresses: [], expires: Date.now() + 60_000 })
  const db = memoryDatabase()
  const { network, id } = membership
  using records = new Records(db, { network, signer: issuer.key, admits: () => true, log: quiet })
  using members = Members.start({ records, membership, log: quiet })
  using _running = issuer.admission.follow(id, members, quiet)
  const dial = () => dialled(guest.host, issuer)
  await guest.admission.gate.join(token, issuer.peerId, dial, soon(), 'guest')
}

function dialled(host: Host, { host: other }: Node): Promise<unknown> {
  return host.dial(
    other.addresses().map((address) => multiaddr(address)),
    soon(),
  )
}

describe('admission control', () => {
  it('stops waiting for an inviter that the root key has revoked', async () => {
    const { net, issuer } = makeFounder({ clock: clockAt(Date.now()) })
    const [{ admission, key }, inviter] = [await start(), ephemeralNodeKey()]
    const chain = issuer.issue(net, { subject: key.publicKey, name: 'web', labels: {} })
    const joined = admission.networks.join(
      { network: net.network, name: 'lab', secret: net.secret, chain },
      inviter.peerId,
    )
    expect(admission.networks.awaited(net.id)).toBe(inviter.peerId)
    joined.takeRevocation(issuer.revoke(net, { key: inviter.publicKey, scope: 'member' }).bytes)
    expect(admission.networks.awaited(net.id)).toBeUndefined()
  })

  it('lets no stranger have a peer asked under another spelling of its id', async () => {
    const { admission } = await start({ open: true })
    const { peerId } = ephemeralNodeKey()
    const spellings = [peerId, peerIdFromString(peerId).toCID().toString()]
    expect(spellings.map((one) => admission.mayAsk(one, OPEN_NETWORK_ID))).toEqual([true, false])
  })

  it('audits a token that a revoked key presents, although it may stay as a stranger', async () => {
    const [founder, guest] = [await start({ open: true }), await start({ open: true })]
    const home = founder.admission.networks.create('home', { memberName: 'founder' })
    founder.admission.issuer.revoke(home, { key: guest.key.publicKey, scope: 'member' })
    await expect(admit(founder, home, guest)).rejects.toThrow('revoked')
    const refused = { event: 'peer.refused', peerId: guest.peerId, why: 'it cannot join with its token (revoked)' }
    await expect.poll(() => founder.audited()).toContainEqual(expect.objectContaining(refused))
  })

  it('lets in by a token who is then a member, and both sides have that in their audit logs', async () => {
    const [founder, guest] = [await start(), await start()]
    const home = founder.admission.networks.create('home', { memberName: 'founder' })
    await admit(founder, home, guest)
    expect(guest.admission.networks.list().map(({ name, self }) => [name, self.name])).toEqual([['home', 'guest']])
    await vi.waitFor(async () => {
      expect(await founder.audited()).toMatchObject([
        {
          event: 'member.joined',
          network: 'home',
          peerId: guest.peerId,
          name: 'guest',
          invitation: expect.any(String),
        },
        { event: 'peer.admitted', network: 'home', peerId: guest.peerId, name: 'guest', rule: 'member' },
      ])
      expect(await guest.audited()).toMatchObject([
        { event: 'network.joined', network: 'home', name: 'guest' },
        { event: 'peer.admitted', network: 'home', peerId: founder.peerId, name: 'founder', rule: 'member' },
      ])
    }, SOON_MS_MAX)
    expect(founder.admission.sharedWith(guest.peerId)).toEqual(['home'])
    expect(guest.admission.sharedWith(founder.peerId)).toEqual(['home'])
  })

  it('refuses a stranger while the open network is off, lets him in while it is on, and tells of both', async () => {
    const [closed, open, stranger] = [await start(), await start({ open: true }), await start({ open: true })]
    closed.admission.networks.create('home', { memberName: 'founder' })
    await expect(dialled(stranger.host, closed)).rejects.toThrow()
    await dialled(stranger.host, open)
    await vi.waitFor(async () => {
      expect(await closed.audited()).toMatchObject([{ event: 'peer.refused', peerId: stranger.peerId }])
      expect(await open.audited()).toMatchObject([
        { event: 'peer.admitted', peerId: stranger.peerId, network: 'open', rule: 'open network' },
      ])
    }, SOON_MS_MAX)
    expect(open.admission.sharedWith(stranger.peerId)).toEqual(['open'])
    expect(closed.admission.sharedWith(stranger.peerId)).toEqual([])
  })

  it('gives content to members as the policy says, at each request, and to nobody else', async () => {
    const [founder, guest] = [await start({ open: true }), await start({ open: true })]
    const { admission, audited } = founder
    const home = admission.networks.create('home', { memberName: 'founder' })
    const work = admission.networks.create('work', { memberName: 'founder' })
    await admit(founder, home, guest)
    expect(admission.mayFetch(guest.peerId, home.id)).toBe(true)
    // Of a network that he is not in, of one that this node is not in, of somebody who is not connected.
    expect(admission.mayFetch(guest.peerId, work.id)).toBe(false)
    expect(admission.mayFetch(guest.peerId, 'ab'.repeat(32))).toBe(false)
    expect(admission.mayFetch(ephemeralNodeKey().peerId, home.id)).toBe(false)
    expect(admission.mayFetch(ephemeralNodeKey().peerId, OPEN_NETWORK_ID)).toBe(true)

    admission.issuer.setPolicy(home, [{ from: 'name:nobody', to: '*', allow: ['content:fetch'] }])
    expect(admission.mayFetch(guest.peerId, home.id)).toBe(false)
    const refusals = (await audited()).filter(({ event }) => event === 'access.refused')
    expect(refusals).toMatchObject([
      { network: 'home', peerId: guest.peerId, name: 'guest', why: expect.stringContaining('content:fetch') },
    ])
  })

  it('with the open network off gives nothing to everybody', async () => {
    const { admission } = await start()
    expect(admission.isOpen).toBe(false)
    expect(admission.mayFetch(ephemeralNodeKey().peerId, OPEN_NETWORK_ID)).toBe(false)
  })

  it('cuts who is revoked, and tells why', async () => {
    const [founder, guest] = [await start(), await start()]
    const { admission, audited } = founder
    const home = admission.networks.create('home', { memberName: 'founder' })
    await admit(founder, home, guest)
    const [member] = admission.gate.membersOf(home.network)
    admission.issuer.revoke(home, { key: member?.member.key ?? new Uint8Array(), scope: 'member' })
    expect(admission.gate.recheck()).toBe(1)
    expect(admission.mayFetch(guest.peerId, home.id)).toBe(false)
    await vi.waitFor(
      async () =>
        expect((await audited()).at(-1)).toMatchObject({
          event: 'peer.cut',
          network: 'home',
          peerId: guest.peerId,
          name: 'guest',
          why: 'the key was revoked',
        }),
      SOON_MS_MAX,
    )
  })

  it('notes that the certificate of this node was renewed', async () => {
    const { admission, audited } = await start()
    const home = admission.networks.create('home', { memberName: 'founder' })
    home.takeChain(admission.issuer.relabel(home, home.self, { zone: 'a' }))
    expect(await audited()).toMatchObject([
      { event: 'member.labelled', labels: 'zone=a' },
      { event: 'certificate.renewed', network: 'home', name: 'founder' },
    ])
  })
})

it("audits a label statement without merging all of that member's statements again", async () => {
  const { admission, audited } = await start()
  const home = admission.networks.create('home', { memberName: 'founder' })
  const key = ephemeralNodeKey().publicKey
  admission.issuer.issue(home, { subject: key, name: 'web', labels: {} })
  const merged = vi.spyOn(home.revocations, 'labelsNow')
  admission.issuer.removeLabels(home, key, ['role'])
  expect(merged.mock.calls.map(([one]) => hexOf(one))).not.toContain(hexOf(key))
  expect(await audited()).toContainEqual(expect.objectContaining({ event: 'member.labelled', name: 'web' }))
})
