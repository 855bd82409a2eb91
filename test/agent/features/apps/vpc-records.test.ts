/** A host's `vpc` records stay valid and bounded, whatever members ask for or an older agent has stored. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { VpcCatalog } from '../../../../agent/features/apps/vpc/catalog.ts'
import { Subnets, type SubnetsDeps } from '../../../../agent/features/apps/vpc/subnets.ts'
import { vpcIn } from '../../../../protocols/vpc/vpc.ts'
import { makeStore, recordBy } from '../../engine/catalog/catalog.ts'

type Vpcs = { name: string; aliases?: string[] }[]

const aliasesOf = (prefix: string) => Array.from({ length: 64 }, (_, nth) => `${prefix}-${nth}`)
const longAliasesOf = (prefix: string) =>
  aliasesOf(prefix).map((one) => one.padEnd(60, 'a') + `.${'b'.repeat(63)}`.repeat(3))

function openHost() {
  const store = makeStore()
  const { records } = store
  const onChange = () => () => undefined
  const network = {
    id: '09'.repeat(32),
    name: 'home',
    nameOf: () => 'eve',
    self: peerIdOf(records.publisher),
    records,
    membership: { self: { key: records.publisher }, onChange },
    members: { onChange },
    renew: () => new DisposableStack(),
    allows: () => true,
  } as unknown as ClosedNetwork
  const catalog = new VpcCatalog(network)
  const instances: object[] = []
  const subnets = new Subnets({
    network,
    catalog,
    instances: () => instances,
    directory: { onChange },
    files: { read: vi.fn(), keep: vi.fn() },
    vpn: { isUp: () => false, want: vi.fn(), forget: vi.fn() },
    podman: { call: async () => [] },
  } as unknown as SubnetsDeps)
  onTestFinished(async () => {
    await subnets[Symbol.asyncDispose]()
    store[Symbol.dispose]()
  })
  return {
    records,
    catalog,
    subnets,
    /** Without a check, as after a race. */
    add: (name: string, vpcs: Vpcs) => instances.push({ name, container: name, app: { vpcs }, hasEnded: true }),
    check: (vpcs: Vpcs) => {
      const wanted = { name: 'new', app: { vpcs } }
      return () => subnets.check(wanted as never, AbortSignal.abort())
    },
    appsIn: (vpc: string) => catalog.residentsOf(vpc).map(({ name, aliases }) => `${name} ${aliases.length}`),
  }
}

it('refuses an app that lists a VPC twice to get more than 64 aliases', () => {
  const { check } = openHost()
  const twice = (alias: string) => [aliasesOf('a'), [alias]].map((aliases) => ({ name: 'lab', aliases }))
  expect(check(twice('a-0'))).not.toThrow()
  expect(check(twice('z'))).toThrow('at most 64 aliases')
})

it('publishes a valid record, once, for such an app that is already stored', async () => {
  const { add, subnets, records, appsIn } = openHost()
  add('friend', [{ name: 'lab' }])
  add(
    'old',
    'abcde'.split('').map((one) => ({ name: 'lab', aliases: ['not/valid', ...longAliasesOf(one)] })),
  )
  await subnets.sweep()
  const { seq } = records.ownAt('vpc', 'lab') ?? expect.unreachable()
  await subnets.sweep()
  expect(appsIn('lab')).toEqual(['friend 0', 'old 64'])
  expect(records.ownAt('vpc', 'lab')?.seq).toBe(seq)
})

it('lists an app without its aliases if those would overfill the record', async () => {
  const { add, check, subnets, appsIn } = openHost()
  const large = (prefix: string) => [{ name: 'lab', aliases: longAliasesOf(prefix) }]
  for (const name of 'abc') add(name, large(name))
  expect(check(large('d'))).toThrow('the apps in the VPC lab may take at most 52 KiB')
  add('d', large('d'))
  await subnets.sweep()
  expect(appsIn('lab')).toEqual(['a 64', 'b 64', 'c 64', 'd 0'])
  expect(subnets.warnings()).toMatchObject([{ code: 'vpc.unlisted' }])
})

it('keeps its VPCs within a quarter of its room, and the first ones listed', async () => {
  const { add, check, subnets, records, appsIn } = openHost()
  add('db', [{ name: 'prod' }])
  const vpcsOf = (prefix: string, aliases: string[]) => aliasesOf(prefix).map((name) => ({ name, aliases }))
  for (const nth of [1, 2, 3, 4, 5]) add(`wide-${nth}`, vpcsOf(`v${nth}`, []))
  for (const nth of [1, 2, 3]) add(`large-${nth}`, vpcsOf('v1', longAliasesOf('a')))
  await subnets.sweep()
  expect(records.counts().records).toBe(256)
  expect(records.counts().bytes).toBeLessThan(1.1 * 1024 * 1024)
  expect(appsIn('prod')).toEqual(['db 0'])
  expect(check([{ name: 'prod' }])).not.toThrow()
  expect(check([{ name: 'more' }])).toThrow('at most 256 VPCs')
})

it('publishes the other VPCs if one record is too large or invalid', () => {
  const { catalog, subnets, records } = openHost()
  catalog.announce(
    new Map([
      ['large', 'abcde'.split('').map((name) => ({ name, aliases: longAliasesOf(name) }))],
      ['invalid', [{ name: 'a', aliases: [...aliasesOf('a'), 'z'] }]],
      ['prod', [{ name: 'db', aliases: [] }]],
    ]),
  )
  expect(records.ownNames('vpc')).toEqual(['prod'])
  expect(subnets.warnings()).toMatchObject([{ code: 'vpc.unannounced' }])
})

it('goes on repeating only 64 definitions of VPCs that its apps have left, and keeps its own', () => {
  const { catalog, records } = openHost()
  using eve = makeStore()
  catalog.define('own', {})
  const names = Array.from({ length: 80 }, (_, nth) => `v${nth}`)
  for (const name of names) {
    records.accept(recordBy(eve.key, { kind: 'vpc', name, body: { definition: { at: 1 }, apps: [] } }).bytes)
    catalog.announce(new Map([name, 'own'].map((vpc) => [vpc, [{ name: 'job', aliases: [] }]])))
    catalog.announce(new Map())
  }
  expect(records.ownNames('vpc').sort()).toEqual(['own', ...names.slice(0, 64)].sort())
})

it('repeats a definition only if members with slower clocks can read it, and can outbid that one', () => {
  const { catalog, records } = openHost()
  using eve = makeStore()
  const nowMs = Date.now()
  const clock = vi.spyOn(Date, 'now').mockReturnValue(nowMs)
  onTestFinished(() => clock.mockRestore())
  const inDays = (days: number) => nowMs + days * 86_400_000
  for (const days of [365, 366]) {
    const body = { definition: { at: inDays(days) }, apps: [] }
    records.accept(recordBy(eve.key, { kind: 'vpc', name: `v${days}`, body }).bytes)
  }
  const apps = [{ name: 'db', aliases: [] }]
  const announce = () => catalog.announce(new Map(['v365', 'v366'].map((vpc) => [vpc, apps])))
  const readSlowly = (vpc: string) => {
    const record = records.ownAt('vpc', vpc) ?? expect.unreachable()
    clock.mockReturnValue(nowMs - 600_000)
    const body = vpcIn(record)
    clock.mockReturnValue(nowMs)
    return body
  }
  announce()
  expect(readSlowly('v366')).toEqual({ apps })
  expect(readSlowly('v365')).toEqual({ definition: { at: inDays(365) }, repeated: true, apps })
  catalog.define('v365', { internal: true })
  announce()
  expect(readSlowly('v365')).toEqual({ definition: { at: inDays(365) + 1, internal: true }, apps })
})
