/** A member's name hides a service of that name, so a newcomer must not choose one. */
import { expect, test } from 'vitest'
import { Lab } from '../members.ts'

test('a newcomer cannot take the name of a service whose machine is off, even after the issuer restarts', async () => {
  await using lab = await Lab.open()
  const [first, server, newcomer] = await Promise.all([
    lab.start({ name: 'nas' }),
    lab.start({ name: 'server' }),
    lab.start({ name: 'db' }),
  ])
  await first.json('network', 'create', 'home')
  await server.json('join', (await first.json<{ token: string }>('invite')).token)
  await server.json('service', 'add', 'db', '5432', '--proto', 'tcp')
  await expect.poll(async () => (await first.run('service', 'ls')).stdout).toContain('db.home.internal')
  await lab.end(server)
  await lab.end(first)

  const nas = await lab.restart(first)
  const { token } = await nas.json<{ token: string }>('invite')
  const { member } = await newcomer.json<{ member: { name: string } }>('join', token)
  expect(member.name).toMatch(/^db-/)
  await nas.json('member', 'rename', member.name, 'db')
})
