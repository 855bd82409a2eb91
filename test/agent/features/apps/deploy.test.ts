/** What a host's own word can do to a deployment's plan. This node is laptop, nas writes the replicated volume db, and eve lies. */
import { expect, test } from 'vitest'
import { deploy, type Site } from '../../../../agent/features/apps/deploy.ts'
import type { DeployEvent } from '../../../../agent/features/apps/schemas.ts'
import { encodeApp } from '../../../../protocols/run/app.ts'
import { soon } from '../../../support/waiting.ts'

const MEMBERS = ['eve', 'nas'].map((name) => ({ peerId: name, name }))
const DB = { name: 'db', writer: { peerId: 'nas', node: 'nas', isOnline: true } }

function siteWith(records: object[]): Site {
  const roomAt = (peerId: string) => ({
    freeBytes: peerId === 'eve' ? 2 ** 40 : 2 ** 30,
    instances: 0,
    volumes: ['db'],
    replicated: ['db'],
    hasGpu: false,
  })
  const memberOf = (peerId: string) => MEMBERS.find((one) => one.peerId === peerId)
  return {
    network: {
      self: 'laptop',
      members: { list: () => MEMBERS, get: memberOf },
      membership: { subjectOf: () => ({ labels: {} }), allows: () => true },
      memberOf,
      allows: () => true,
      missingAt: () => undefined,
    },
    directory: { of: () => [], current: () => [], list: () => records },
    hosts: { isOnline: () => true, nameOf: String, ask: async (peerId: string) => ({ room: roomAt(peerId) }) },
    volumes: { find: () => DB },
    dataPlaces: { find: () => [] },
    facesInternet: () => false,
  } as unknown as Site
}

test.each([
  ['in its reply', []],
  ['in a record too', [{ name: 'bait', peerId: 'eve', volumes: ['db'] }]],
])('an app goes to the writer of its volume, although another host claims the volume %s', async (_where, records) => {
  const manifest = encodeApp({
    image: { repository: 'team/app', tag: '1', digest: `sha256:${'0'.repeat(64)}` },
    volumes: [{ name: 'db', path: '/data' }],
  })
  const events: DeployEvent[] = []
  const wanted = { name: 'web', manifest, isUnnamed: false, dryRun: true }
  await deploy({ site: siteWith(records), wanted, emit: (event) => events.push(event), signal: soon() })
  expect(events).toMatchObject([{ type: 'plan', steps: [{ peerId: 'nas' }] }])
})
