/** What a member with `api:admin` sees of the audit log. */
import { expect, it } from 'vitest'
import { invite, joinWith, Lab, says } from '../members.ts'

it('hides an earlier network of the same name', async () => {
  await using lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  const [pc, eve] = await Promise.all([start('pc'), start('eve')])
  await says(pc, 'network', 'create', 'work', '--as', 'payroll')
  await says(pc, 'network', 'leave', 'work', '--force')
  await says(eve, 'network', 'create', 'work')
  await says(eve, 'allow', 'eve', 'api:admin')
  await joinWith(pc, await invite(eve))
  const seen = async () => (await eve.run('--on', 'pc', 'audit', '--json')).stdout
  await expect.poll(seen).toContain('"network":"work"')
  expect(await seen()).not.toContain('payroll')
  expect(await says(pc, 'audit', '--json')).toContain('payroll')

  // What it cannot see does not count towards its limit.
  await says(pc, 'network', 'create', 'private')
  await says(pc, 'invite', '--network', 'private')
  const last = await says(eve, '--on', 'pc', 'audit', '--json', '--limit', '3')
  expect(last.split('\n').map((line) => JSON.parse(line).network)).toEqual(['work', 'work', 'work'])
})
