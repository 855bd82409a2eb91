/** A second network gets no say over upstream content, and the agent reports what that changes. */
import { expect, it } from 'vitest'
import type { DoctorResult } from '../../../agent/features/doctor/schemas.ts'
import { Lab, says } from '../members.ts'

it('names the upstreams that no network shares', async () => {
  await using lab = await Lab.open()
  const caches = ['http://127.0.0.1:1/', 'http://127.0.0.1:2/?network=work'].flatMap((url) => ['--upstreams', url])
  const flags = ['--no-open', ...caches, '--registries', 'http://127.0.0.1:3/?prefix=hub.example']
  const nas = await lab.start({ name: 'nas', flags })
  const unshared = async () => {
    const { checks } = await nas.client.get<DoctorResult>('doctor')
    return checks
      .flatMap(({ id, message }) => (id.endsWith('.not-shared') ? message.split(' ').slice(2, 3) : []))
      .sort()
  }
  await says(nas, 'network', 'create', 'home')
  expect(await unshared()).toEqual(['127.0.0.1:2'])
  await says(nas, 'network', 'create', 'work')
  expect(await unshared()).toEqual(['127.0.0.1:1', 'hub.example'])
  await says(nas, 'network', 'leave', 'home', '--force')
  expect(await unshared()).toEqual(['127.0.0.1:1', 'hub.example'])
})

it('lets only the first network keep a name that a mirror has too', async () => {
  await using lab = await Lab.open()
  const mirrors = ['home', 'corp'].flatMap((prefix) => ['--registries', `http://127.0.0.1:1/?prefix=${prefix}`])
  const nas = await lab.start({ name: 'nas', flags: ['--no-open', ...mirrors] })
  for (const name of ['home', 'corp']) await says(nas, 'network', 'create', name)
  const { http, warnings } = await nas.status()
  const push = (name: string) => fetch(`${http}/v2/${name}/app/blobs/uploads/`, { method: 'POST' })
  expect((await push('home')).status).toBe(202)
  expect(await (await push('corp')).text()).toContain('corp is a read-only mirror')
  const hidden = warnings.filter(({ code }) => code === 'registry.hides-network')
  expect(hidden).toMatchObject([{ message: expect.stringContaining('network corp') }])
})
