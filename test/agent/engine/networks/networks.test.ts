/** Closed networks as they run on a node: started and stopped as they are joined and left; what one cannot do keeps no other from it. */
import { existsSync, writeFileSync } from 'node:fs'
import { describe, expect, it, vi } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import type { Network } from '../../../../agent/engine/networks/network.ts'
import type { RunningNetworks } from '../../../../agent/engine/networks/running-networks.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { findTarget } from '../../../../agent/features/remote/carrier.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { makeNode } from './node.ts'

const names = (running: RunningNetworks) => running.list().map(({ name }) => name)

/** Unlike a damaged database, this one cannot be repaired. */
function makeNewer(path: string): void {
  using db = openDatabase(path)
  db.exec("REPLACE INTO schema_versions VALUES ('catalog', 1000)")
}

describe('closed networks', () => {
  it('run from the start, and from when they are joined until they are left', async () => {
    const { networks, forgotten, start, fileOf } = await makeNode()
    const home = networks.create('home', { memberName: 'node' })
    const closed = await start()
    expect(names(closed)).toEqual(['home'])
    const work = networks.create('work', { memberName: 'node' })
    await closed.settled()
    expect(names(closed)).toEqual(['home', 'work'])
    expect(closed.getClosed(work.id)?.members.list()).toMatchObject([{ name: 'node' }])

    networks.leave(home.id, { force: true })
    await closed.settled()
    expect(names(closed)).toEqual(['work'])
    expect(closed.getClosed(home.id)).toBeUndefined()
    expect(forgotten).toEqual([home.id])
    expect([existsSync(fileOf(home.id)), existsSync(fileOf(work.id))]).toEqual([false, true])
  })

  it('that are joined and left at once end as they should', async () => {
    const { networks, start, fileOf } = await makeNode()
    const closed = await start()
    const home = networks.create('home', { memberName: 'node' })
    networks.leave(home.id, { force: true })
    const again = networks.create('home', { memberName: 'node' })
    await closed.settled()
    expect(closed.list().map(({ id }) => id)).toEqual([again.id])
    expect(existsSync(fileOf(home.id))).toBe(false)
  })

  it('of which a kill left something are forgotten at the next start, and those that are here are not', async () => {
    const { networks, forgotten, start, fileOf } = await makeNode()
    const home = networks.create('home', { memberName: 'node' })
    const [left, other] = ['ab'.repeat(32), 'cd'.repeat(32)]
    for (const suffix of ['', '-wal', '-shm']) writeFileSync(`${fileOf(left)}${suffix}`, 'left behind')
    const closed = await start({ storedFor: () => [other, home.id, OPEN_NETWORK_ID] })
    expect(names(closed)).toEqual(['home'])
    expect(forgotten.toSorted()).toEqual([left, other])
    for (const suffix of ['', '-wal', '-shm']) expect(existsSync(`${fileOf(left)}${suffix}`)).toBe(false)
  })

  it('whose database is a newer agent’s do not run, say so, and can be left; the others run', async () => {
    const { networks, log, start, fileOf } = await makeNode()
    const [bad, good] = ['bad', 'good'].map((name) => networks.create(name, { memberName: 'node' }))
    makeNewer(fileOf(bad?.id ?? ''))
    const closed = await start()
    expect(names(closed)).toEqual(['good'])
    expect(closed.failed()).toMatchObject([{ membership: bad, reason: expect.stringContaining('newer agent') }])
    expect(log.entries.map(({ event }) => event)).toContain('network.start_failed')
    networks.leave(bad?.id ?? '', { force: true })
    await closed.settled()
    expect(closed.failed()).toEqual([])
    expect(existsSync(fileOf(bad?.id ?? ''))).toBe(false)
    expect(names(closed)).toEqual([good?.name])
  })

  it('that do not run admit nobody, since they cannot tell which names are in use', async () => {
    const { networks, admission, start, fileOf } = await makeNode()
    const both = ['bad', 'good'].map((name) => networks.create(name, { memberName: 'node' }))
    makeNewer(fileOf(both[0]?.id ?? ''))
    await start()
    const answers = both.map((membership) => {
      const { invitation } = admission.invitations.create({
        membership,
        addresses: [],
        expires: Date.now() + 3_600_000,
      })
      return admission.invitations.redeem(fromHex(invitation.id), ephemeralNodeKey().publicKey, 'payroll')
    })
    expect(answers).toMatchObject(['not-issuing', { name: 'good' }])
  })

  it('go on when one cannot be forgotten', async () => {
    const { networks, log, start } = await makeNode()
    const home = networks.create('home', { memberName: 'node' })
    const closed = await start({ forget: () => Promise.reject(new Error('the disk is full')) })
    networks.leave(home.id, { force: true })
    networks.create('work', { memberName: 'node' })
    await closed.settled()
    expect(names(closed)).toEqual(['work'])
    expect(log.entries).toContainEqual({
      event: 'network.forget_failed',
      fields: { network: home.id, reason: 'the disk is full' },
    })
  })

  it('want nobody whom they do not know, and know no clock while nobody is there', async () => {
    const { networks, start } = await makeNode()
    networks.create('home', { memberName: 'node' })
    const closed = await start()
    expect(closed.closed()[0]?.wants(ephemeralNodeKey().peerId)).toBe(false)
    expect(closed.clockOffsetMs()).toBeUndefined()
  })
})

it('runs a part in every network, the open one included, and undoes it in reverse order', async () => {
  const { networks, start } = await makeNode({ open: true })
  const home = networks.create('home', { memberName: 'node' })
  const calls: string[] = []
  const hook =
    (what: string) =>
    ({ name }: Network, stack: AsyncDisposableStack) => {
      calls.push(`${what} ${name}`)
      stack.defer(() => void calls.push(`undo ${what}`))
    }
  const running = await start({
    index: hook('index'),
    join: hook('join'),
    withdraw: () => calls.push('withdraw'),
    forget: () => void calls.push('forget'),
  })
  expect(calls.splice(0)).toEqual(['index open', 'join open', 'index home', 'join home'])
  expect(names(running)).toEqual(['home', 'open'])
  networks.leave(home.id, { force: true })
  await running.settled()
  expect(calls).toEqual(['withdraw', 'undo join', 'undo index', 'forget'])
})

it('lets no network stand in for one that does not run', async () => {
  const { networks, admission, start, fileOf } = await makeNode()
  const home = networks.create('home', { memberName: 'laptop' })
  const club = networks.create('club', { memberName: 'nas' })
  const nas = ephemeralNodeKey()
  admission.issuer.issue(home, { subject: nas.publicKey, name: 'nas', labels: {} })
  makeNewer(fileOf(home.id))
  const running = await start()
  const { self } = running.find('club')
  expect(names(running)).toEqual(['club'])
  expect(running.nameOf(self, home.id)).toBeNull()
  expect(() => running.expectOneClosed()).toThrow('in 2 networks')
  expect(running.byDefault()?.name).toBe('home')
  expect(running.missingByDefault('app web', () => true)).toMatchObject({
    message: 'the network "home" is not running; club has another app web',
    elsewhere: ['club'],
  })
  running.expectOneClosed({ among: (id) => id === club.id })
  expect(() => findTarget(running, 'nas')).toThrow('several machines are called nas')
  expect(findTarget(running, 'nas.club').peerId).toBe(self)
  expect([running.nameOf(self), running.nameOf(self, club.id)]).toEqual(['nas.club', 'nas'])
  expect(running.withNames(`${self} is away`)).toBe('nas.club is away')
})

it('does not give a revoked member its name back through another network', async () => {
  const { networks, admission, start } = await makeNode()
  const [home, club] = [networks.create('home', { memberName: 'pc' }), networks.create('club', { memberName: 'pc' })]
  const ci = ephemeralNodeKey()
  for (const one of [home, club]) admission.issuer.issue(one, { subject: ci.publicKey, name: 'ci', labels: {} })
  const running = await start()
  expect(running.machineCalled('ci')).toBe(ci.peerId)
  admission.issuer.revoke(home, { key: ci.publicKey, scope: 'member' })
  expect(() => running.machineCalled('ci')).toThrow('home no longer has a member called ci')
})

it('names a peer as the given network does, and by a certificate before its own choice', async () => {
  const { networks, start } = await makeNode({ open: true })
  const [, home] = ['fun', 'home'].map((name) => networks.create(name, { memberName: `in-${name}` }))
  const running = await start()
  const { self, names } = running.find('open')
  vi.spyOn(names, 'nameOf').mockReturnValue('self-chosen')
  expect(running.nameOf(self, home?.id)).toBe('in-home')
  expect(running.nameOf(self)).toMatch(/^in-/)
  expect(running.nameOf('stranger', home?.id)).toBeNull()
  expect(running.nameOf('stranger')).toBe('self-chosen')
})
