/** What discovery lists when invented members offer more than fits. */
import { describe, expect, it } from 'vitest'
import { leftOutWarnings } from '../../../../../agent/features/services/discovery/listing.ts'
import { readRequest } from '../../../../../agent/features/services/discovery/routes.ts'
import type { Instance } from '../../../../../agent/features/services/services.ts'
import { instance } from '../fake-services.ts'
import { fakeDirectory } from './fake-directory.ts'

/** A delegate's members with 64 services each, which arrive first and sort first. */
function flood(members: number, network: string, nameLength = 0): Instance[] {
  return Array.from({ length: members * 64 }, (_, nth) => {
    const [node, service] = [`ci-${Math.floor(nth / 64)}`, `a-${nth}`.padEnd(nameLength, 'x')]
    return instance({ network, service, node, peerId: node, labels: { delegate: 'mallory' } })
  })
}

function listOf(...instances: Instance[]) {
  const { services, directory, listed } = fakeDirectory()
  services.set(...instances)
  return { names: directory.list().map(({ name }) => name), warnings: leftOutWarnings(listed.leftOut) }
}

describe('the list of services', () => {
  it('is whole, without a warning, while it fits', () => {
    const { names, warnings } = listOf(...flood(16, 'club'))
    expect([names.length, warnings]).toEqual([1_024, []])
  })

  it.each([
    ['many', flood(33, 'club')],
    ['long', flood(28, 'club', 63)],
  ])('fits in one request and keeps other networks, despite %s names', (_what, hostile) => {
    const { names, warnings } = listOf(...hostile, instance())
    expect(names).toContain('web.home.internal')
    expect(readRequest({ resource_names: names }, 'endpoints')).toEqual({ names, version: '' })
    const leftOut = hostile.length + 1 - names.length
    expect(warnings).toMatchObject([{ message: expect.stringContaining(`${leftOut} of the services of club`) }])
  })

  it("keeps those of other issuers, and of the same issuer's modest members", () => {
    const single = flood(33, 'home').map((one) => ({ ...one, peerId: one.service }))
    expect(listOf(...single, instance()).names).toContain('web.home.internal')
    const modest = instance({ labels: { delegate: 'mallory' } })
    expect(listOf(...flood(33, 'home'), modest).names).toContain('web.home.internal')
  })

  it('counts a service once, however many members offer it', () => {
    const replicas = Array.from({ length: 2_000 }, (_, nth) => instance({ service: 'metrics', peerId: `n${nth}` }))
    const { names } = listOf(...flood(33, 'club'), ...replicas, instance())
    expect(names).toEqual(expect.arrayContaining(['metrics.home.internal', 'web.home.internal']))
  })
})

it("gives a service's honest instances endpoints, although a delegate's keys sort first", async () => {
  const { services, directory } = fakeDirectory()
  const invented = Array.from({ length: 300 }, (_, nth) =>
    instance({ peerId: `12D3KooWA${nth}`, node: `ci-${nth}`, labels: { delegate: 'mallory' } }),
  )
  services.set(...invented, instance())
  const [endpoints = []] = await Promise.all(directory.list().map((web) => directory.endpointsOf(web)))
  expect(endpoints).toHaveLength(256)
  expect(endpoints.map((one) => one.instance.node)).toContain('nas')
})
