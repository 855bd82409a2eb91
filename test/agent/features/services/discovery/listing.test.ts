/** What discovery lists when members offer more than fits. */
import { describe, expect, it } from 'vitest'
import { leftOutWarnings } from '../../../../../agent/features/services/discovery/listing.ts'
import { readRequest } from '../../../../../agent/features/services/discovery/routes.ts'
import type { Instance } from '../../../../../agent/features/services/services.ts'
import { instance } from '../fake-services.ts'
import { fakeDirectory } from './fake-directory.ts'

/** Members with 64 services each. */
function flood(members: number, network: string, nameLength = 0): Instance[] {
  return Array.from({ length: members * 64 }, (_, nth) => {
    const [node, service] = [`ci-${Math.floor(nth / 64)}`, `a-${nth}`.padEnd(nameLength, 'x')]
    return instance({ network, service, node, peerId: node })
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
  ])('fits in one request despite %s names, and warns of the rest', (_what, offered) => {
    const { names, warnings } = listOf(...offered)
    expect(readRequest({ resource_names: names }, 'endpoints')).toEqual({ names, version: '' })
    const leftOut = offered.length - names.length
    expect(warnings).toMatchObject([{ message: expect.stringContaining(`${leftOut} of the services of club`) }])
  })

  it('counts a service once, however many members offer it', () => {
    const replicas = Array.from({ length: 2_000 }, (_, nth) => instance({ service: 'metrics', peerId: `n${nth}` }))
    const { names } = listOf(...replicas, instance())
    expect(names).toEqual(['metrics.home.internal', 'web.home.internal'])
  })
})

it('gives a service at most 256 endpoints', async () => {
  const { services, directory } = fakeDirectory()
  const instances = Array.from({ length: 300 }, (_, nth) => instance({ peerId: `12D3KooWA${nth}`, node: `ci-${nth}` }))
  services.set(...instances)
  const [endpoints = []] = await Promise.all(directory.list().map((web) => directory.endpointsOf(web)))
  expect(endpoints).toHaveLength(256)
})
