/** Podman knows a volume only by its name, which must keep meaning the same network's volume. */
import { expect, it } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { Driver } from '../../../../agent/features/volumes/driver.ts'
import type { Volumes } from '../../../../agent/features/volumes/volumes.ts'

it('keeps a name in its network, and takes no other network for it unless told to', async () => {
  const networks = new Map([['home', ['db']]])
  const siteOf = (id?: string) => {
    if (id === undefined && networks.size > 1) throw new AgentError('usage', 'several networks')
    const meant = id ?? 'home'
    const find = (name: string) => (networks.get(meant)?.includes(name) ? { name, summary: meant } : undefined)
    return { network: { id: meant }, find } as unknown as Volumes
  }
  using db = openDatabase(':memory:')
  const driver = new Driver(db, { siteOf })
  const ask = (verb: string, Name: string, Opts?: object) =>
    driver.answer(`/VolumeDriver.${verb}`, { Name, Opts }, 0, AbortSignal.timeout(1_000))
  const inNetwork = (copies: string) => ({ Volume: { Status: { copies } } })
  expect(await ask('Get', 'db')).toMatchObject(inNetwork('home'))

  networks.set('club', ['db', 'mail'])
  expect(await ask('Get', 'db')).toMatchObject(inNetwork('home'))
  networks.set('home', [])
  await expect(ask('Mount', 'db')).rejects.toThrow('there is no volume db')
  for (const verb of ['Get', 'Create']) await expect(ask(verb, 'mail')).rejects.toThrow('several networks')

  await expect(ask('Create', 'db')).rejects.toThrow('several networks')
  await ask('Create', 'db', { network: 'club' })
  expect(await ask('Get', 'db')).toMatchObject(inNetwork('club'))
})
