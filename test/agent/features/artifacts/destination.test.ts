/** The network that something is published in is never guessed. */
import { describe, expect, it, vi } from 'vitest'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { networkToPublish, networkToPush, networkToWithdraw } from '../../../../agent/features/artifacts/destination.ts'
import { makeNode } from '../../engine/networks/node.ts'

/** A node in these networks. The one named `broken` fails to start. */
async function nodeIn(...names: string[]) {
  const { networks, start } = await makeNode({ open: names.includes('open') })
  for (const name of names) if (name !== 'open') networks.create(name, { memberName: 'node' })
  return await start({ join: ({ name }) => (name === 'broken' ? Promise.reject(new Error('corrupt')) : undefined) })
}

describe('publishing', () => {
  it.each([[['home']], [['home', 'open']]])('goes to the only closed network of %j', async (names) => {
    expect(networkToPublish(await nodeIn(...names), undefined).name).toBe('home')
  })

  it.each([
    [['open'], 'not in a private network'],
    [['home', 'work'], 'in 2 networks: home, work'],
    [['broken', 'open'], '"broken" is not running'],
    [[], 'in no network'],
  ])('has no default in %j', async (names, message) => {
    const networks = await nodeIn(...names)
    expect(() => networkToPublish(networks, undefined)).toThrow(message)
  })

  it('goes to the network with that name or id prefix, or nowhere', async () => {
    const networks = await nodeIn('home', 'broken')
    const { id } = networkToPublish(networks, 'home')
    expect(networkToPublish(networks, id.slice(0, 8)).name).toBe('home')
    expect(() => networkToPublish(networks, 'open')).toThrow(expect.objectContaining({ code: 'not-found' }))
    expect(() => networkToPublish(networks, 'broken')).toThrow(expect.objectContaining({ code: 'failed' }))
  })

  it('is refused where nobody would see it, and says why', async () => {
    const networks = await nodeIn('home')
    const { membership } = networks.closed()[0] as ClosedNetwork
    const publish = () => networkToPublish(networks, undefined)
    vi.spyOn(membership, 'decide').mockReturnValue({ allowed: false, missing: 'no grant' } as never)
    expect(publish).toThrow('nobody in "home" would see it: no grant')
    vi.spyOn(membership, 'fault').mockReturnValue({ fault: 'expired', why: 'the certificate expired' })
    expect(publish).toThrow('nobody in "home" would see it: the certificate expired')
  })
})

it('pushes to the only closed network: never to the open one, nor to the one that happens to run', async () => {
  const pushIn = async (...names: string[]) => networkToPush(await nodeIn(...names), undefined).name
  expect(await pushIn('home', 'open')).toBe('home')
  await expect(pushIn('open')).rejects.toThrow('in the open network only')
  await expect(pushIn('broken', 'work')).rejects.toThrow('in 2 networks')
})

it('withdraws from the network that has the artifact, and asks when several do', async () => {
  const networks = await nodeIn('home', 'work', 'open')
  const from = (reference: string | undefined, ...having: string[]) =>
    networkToWithdraw(networks, reference, 'notes', ({ name }) => having.includes(name)).name
  for (const name of ['home', 'open']) expect(from(undefined, name)).toBe(name)
  expect(() => from(undefined, 'work')).toThrow('this machine shares notes in work, not in home')
  expect(from('home', 'home', 'open')).toBe('home')
  expect(from(undefined)).toBe('home')
  expect(() => from(undefined, 'home', 'open')).toThrow('this node shares notes in 2 networks')
})
