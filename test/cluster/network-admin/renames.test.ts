/** A machine is renamed while it is off, its name goes to another, and it returns while the root key is away. */

import { expect, it } from 'vitest'
import type { MemberList } from '../../../agent/features/network-admin/schemas.ts'
import { until } from '../../support/agents.ts'
import { allSee, invite, joinWith, Lab, refuses, says } from '../members.ts'

it('passes on a name and its grants at once, and any member delivers the new one', async () => {
  await using lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  const [root, nas, old, fresh] = await Promise.all([start('root'), start('nas'), start('old'), start('fresh')])
  await says(root, 'network', 'create', 'home', '--strict')
  await joinWith(nas, await invite(root))
  await joinWith(old, await invite(root, '--name', 'db'))
  await allSee([root, nas, old], ['db', 'nas', 'root'])
  await old.end('SIGTERM')

  await says(root, 'member', 'rename', 'db', 'spare')
  expect(await refuses(nas, 'service', 'add', 'db', '5432')).toContain('db is or was the name of a member')
  await joinWith(fresh, await invite(root, '--name', 'db'))
  await root.client.put('policy', {
    force: true,
    text: '[[grants]]\nfrom = "name:db"\nto = "*"\nallow = ["api:read"]\n',
  })
  const reads = async (who: typeof nas) => (await who.run('--on', 'nas', 'status')).code === 0
  await until(() => reads(fresh), { what: 'the successor has the grant' })
  await lab.end(root)

  const back = await lab.restart(old)
  await until(async () => (await says(back, 'status')).includes('this node is spare'), { what: 'it has its new name' })
  expect([await reads(back), await reads(fresh)]).toEqual([false, true])
})

it('gives a member the policy before its new name, so that it never lacks its grants', async () => {
  await using lab = await Lab.open()
  const [root, db] = await Promise.all([lab.start({ name: 'root' }), lab.start({ name: 'db' })])
  await says(root, 'network', 'create', 'home', '--strict')
  await joinWith(db, await invite(root, '--name', 'db'))
  await root.client.put('policy', {
    force: true,
    text: '[[grants]]\nfrom = "*"\nto = "name:db"\nallow = ["api:read"]\n',
  })
  await allSee([root, db], ['db', 'root'])
  expect(await says(root, 'member', 'rename', (await db.status()).peerId, 'spare')).toContain('It was called db.')
  await expect.poll(() => says(db, 'audit')).toMatch(/version 3.*certificate\.renewed +spare/s)
})

it('shows a node that joins later the new name as assigned, and the old one as taken', async () => {
  await using lab = await Lab.open()
  const [root, db, late] = await Promise.all([
    lab.start({ name: 'root' }),
    lab.start({ name: 'db' }),
    lab.start({ name: 'late' }),
  ])
  await says(root, 'network', 'create', 'home')
  await joinWith(db, await invite(root))
  await allSee([root, db], ['db', 'root'])
  await lab.end(db)
  await says(root, 'member', 'rename', 'db', 'spare')
  await joinWith(late, await invite(root))
  const listed = async () => (await late.json<MemberList>('member', 'ls')).members.find(({ name }) => name === 'spare')
  await until(listed, { what: 'it knows of the rename' })
  expect(await listed()).not.toHaveProperty('invitedAs')
  expect(await refuses(late, 'get', 'db/app', '--network', 'open')).toContain('no member is called db now')
})

it('keeps the name of an offline member from services when the delegate that labelled it is revoked', async () => {
  await using lab = await Lab.open()
  const start = (name: string) => lab.start({ name, flags: ['--no-open'] })
  const [root, nas, gate, wiki] = await Promise.all([start('root'), start('nas'), start('gate'), start('wiki')])
  await says(root, 'network', 'create', 'home')
  for (const one of [nas, gate, wiki]) await joinWith(one, await invite(root))
  await allSee([root, nas, gate], ['gate', 'nas', 'root', 'wiki'])
  await says(root, 'network', 'delegate', 'home', 'gate', '--may', 'issue')
  await until(async () => (await gate.run('member', 'label', 'wiki', 'zone=a')).code === 0, { what: 'gate may label' })
  await expect.poll(() => says(nas, 'member', 'ls')).toContain('zone=a')
  await wiki.end('SIGTERM')
  await says(root, 'member', 'revoke', 'gate', '--yes')
  await expect.poll(() => says(nas, 'member', 'ls')).not.toContain('wiki')
  expect(await refuses(nas, 'service', 'add', 'wiki', '8080')).toContain('wiki is or was the name of a member')

  expect((await root.run('allow', 'root', 'service:offer nas', '--yes')).stderr).toContain(
    'lets the service take that name',
  )
  await says(root, 'member', 'revoke', 'wiki', '--yes')
  await until(async () => (await nas.run('service', 'add', 'wiki', '8080')).code === 0, { what: 'the name is free' })
})
