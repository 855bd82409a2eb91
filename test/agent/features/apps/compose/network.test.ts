/** `network_mode`, ports on one address, and how a service is updated. */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, expect, it } from 'vitest'
import { planProject } from '../../../../../agent/features/apps/compose/plan.ts'

const root = mkdtempSync(join(tmpdir(), 'undernet-compose-'))
afterAll(() => rmSync(root, { recursive: true }))

/** Takes the keys of each service. @throws the refusals */
function planOf(services: Record<string, string>) {
  const lines = Object.entries(services).map(([name, keys]) => `  ${name}: { image: a, ${keys} }`)
  const file = join(root, 'compose.yaml')
  writeFileSync(file, ['name: p', 'services:', ...lines].join('\n'))
  const plan = planProject({ files: [file], environment: {} })
  if ('refusals' in plan) throw new Error(JSON.stringify(plan.refusals))
  return plan
}

it('starts the services that share a network after its owner, and on its machine', () => {
  const { services, groups } = planOf({
    second: 'network_mode: "service:first"',
    first: 'network_mode: "container:tunnel"',
    vpn: 'container_name: tunnel, x-undernet: { node: pi }',
    other: 'network_mode: none',
  })
  expect(services.map(({ service, app }) => [service, app.networkOf ?? app.noNetwork, app.vpcs?.length])).toEqual([
    ['vpn', undefined, 1],
    ['second', 'p-vpn', undefined],
    ['first', 'p-vpn', undefined],
    ['other', true, undefined],
  ])
  expect(groups).toMatchObject([{ services: ['other'] }, { services: ['second', 'first', 'vpn'], node: 'pi' }])
})

it.each([
  ['network_mode: "service:absent"', 'must lead to another service'],
  ['network_mode: "service:web"', 'must lead to another service'],
  ['network_mode: "service:vpn", ports: [80]', 'list the ports under the service whose network'],
  ['network_mode: "service:vpn", dns: 1.1.1.1', 'belongs to vpn'],
  ['network_mode: "service:vpn", x-undernet: { node: nas }', 'must be on the same node'],
  ['ports: ["127.64.0.1:8080:80"]', 'only 127.0.0.1'],
  ['pull_policy: every_1day', 'like every_12h'],
])('refuses %s', (web, reason) => {
  expect(() => planOf({ vpn: 'x-undernet: { node: pi }', web })).toThrow(reason)
})

it('opens a port on the addresses that the file names, and nowhere else', () => {
  const [web] = planOf({ web: 'ports: ["192.168.1.5:8080:80", "127.0.0.1:8080:80"]' }).services
  const port = { port: 8080, target: 80, proto: 'tcp' }
  expect(web?.app.offers).toBeUndefined()
  expect(web?.app.publishes).toEqual([
    { ...port, address: '192.168.1.5' },
    { ...port, loopback: true },
  ])
})

it.each([
  ['missing', undefined],
  ['always', { ageMs: 0 }],
  ['weekly', { ageMs: 7 * 86_400_000 }],
  ['every_1d12h', { ageMs: 36 * 3_600_000 }],
])('reads pull_policy: %s', (policy, pull) => {
  expect(planOf({ web: `pull_policy: ${policy}` }).services[0]?.pull).toEqual(pull)
})

it('never runs two versions at once of a service that says stop-first', () => {
  const { services } = planOf({ bot: 'deploy: { update_config: { order: stop-first } }', web: '' })
  expect(services.map(({ app }) => app.stopFirst)).toEqual([true, undefined])
})
