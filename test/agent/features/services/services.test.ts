/** Names of services, over several networks. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { serviceName } from '../../../../agent/features/services/internal-names.ts'
import { type Instance, Services } from '../../../../agent/features/services/services.ts'
import { instanceOf } from './instance.ts'

function source(name: string, instances: Instance[]) {
  const listeners = new Set<() => void>()
  return {
    name,
    instances: {
      services: () => [...new Set(instances.map(({ service }) => service))],
      of: (service: string) => instances.filter((one) => one.service === service),
      onChange: (listener: () => void) => {
        listeners.add(listener)
        return () => void listeners.delete(listener)
      },
    },
    change: () => {
      for (const listener of listeners) listener()
    },
  }
}

const fromHome = { byDefault: () => ({ id: '', name: 'home' }) }
const home = source('home', [
  instanceOf({ peerId: 'nas' }),
  instanceOf({ peerId: 'pear' }),
  instanceOf({ peerId: 'nas', service: 'db' }),
])
const work = source('work', [instanceOf({ network: 'work', peerId: 'desk' })])

describe('a name of a service', () => {
  const services = new Services(fromHome)
  services.add(work)
  services.add(home)
  const found = (name: string) => services.resolve(name)?.instances.map(({ peerId }) => peerId)

  it('is good with its network, with a node, and with or without the end', () => {
    for (const name of ['web.home.internal', 'web.home', 'WEB.Home.Internal.'])
      expect(found(name)).toEqual(['nas', 'pear'])
    expect(found('web.nas.home.internal')).toEqual(['nas'])
    expect(services.resolve('web.nas.home')).toMatchObject({ network: 'home', service: 'web', node: 'nas' })
  })

  it('is none when nobody offers it there', () => {
    for (const name of ['db.work', 'web.desk.home', 'web.nowhere', 'home.internal', '', '.', 'a.b.c.d.internal'])
      expect(found(name)).toBeUndefined()
  })

  it('means the default network if it names none, even while only another has it', () => {
    expect(found('web')).toEqual(['nas', 'pear'])
    const withoutHome = new Services(fromHome)
    withoutHome.add(work)
    expect(withoutHome.resolve('web')).toBeUndefined()
  })

  it('is of any text one, none, or a mistake', async () => {
    await fc.assert(
      fc.property(fc.string(), (name) => {
        if (!/^(web|db)\.?$/i.test(name)) expect([true, false]).toContain(services.resolve(name) === undefined)
      }),
    )
  })
})

it('tells of changes, of networks that come, and of those that go', () => {
  const services = new Services(fromHome)
  let told = 0
  services.onChange(() => {
    told++
  })
  const remove = services.add(home)
  home.change()
  expect([told, services.list().map(({ service }) => service)]).toEqual([2, ['web', 'db']])
  remove()
  home.change()
  expect([told, services.list()]).toEqual([3, []])
})

it('resolves the instance of a member that goes by its peer id, and not a name that imitates it', () => {
  const contested = instanceOf({ peerId: '12D3KooWAb' })
  const services = new Services(fromHome)
  services.add(source('home', [instanceOf({ peerId: 'other', node: '12d3koowab' }), contested]))
  expect(services.resolve(serviceName(contested))).toMatchObject({ node: contested.node, instances: [contested] })
  expect(serviceName(contested)).toBe('web.12d3koowab.home.internal')
})
