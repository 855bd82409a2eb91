/** `agent doctor` says when a second network has ended the sharing of upstream content. */
import { expect, it } from 'vitest'
import type { DoctorResult } from '../../agent/doctor/api.ts'
import { Lab, says } from './members.ts'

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
})
