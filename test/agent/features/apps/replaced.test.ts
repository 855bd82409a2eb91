/** What other members' instance records cost a node, and when one of them ends its own. */
import { expect, it, vi } from 'vitest'
import { ephemeralNodeKey, type NodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { Directory } from '../../../../agent/features/apps/directory.ts'
import { yieldWhenReplaced } from '../../../../agent/features/apps/replaced.ts'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'

const app = manifestCid(Uint8Array.of(0xa0)).toString()
const WEB = {
  name: 'web',
  app,
  source: 'x',
  services: [],
  volumes: [],
  vpcs: [],
  state: 'running',
  since: 1,
  restarts: 0,
}

it('judges only the instances in a slot that it has, and yields to a newer one there', () => {
  const [self, other] = [ephemeralNodeKey(), ephemeralNodeKey()]
  const [allows, remove] = [vi.fn(() => true), vi.fn(async () => undefined)]
  const onChange = vi.fn((_listener: (changes: unknown[]) => void) => () => undefined)
  const network = {
    self: self.peerId,
    records: { list: () => [], guard: (read: unknown) => read, onChange },
    members: { get: () => ({}), onChange: () => () => undefined },
    membership: { self: {}, decide: () => ({ allowed: true }) },
    log: { warn: () => undefined },
    allows,
  } as unknown as ClosedNetwork
  using directory = new Directory(network)
  using _yielding = yieldWhenReplaced({ network, directory } as never, { list: () => [], remove } as never)
  const publish = ({ publicKey }: NodeKey, slot: number, epoch: number) => {
    const name = `web.${slot}`
    const record = { name, body: { ...WEB, slot, epoch } }
    onChange.mock.lastCall?.[0]([{ kind: 'instance', publisher: publicKey, name, record }])
  }
  publish(self, 0, 2)
  for (let slot = 1; slot < 256; slot++) publish(other, slot, 3)
  publish(other, 0, 1)
  expect([allows.mock.calls.length, remove.mock.calls.length]).toEqual([1, 0])
  publish(other, 0, 3)
  expect(remove).toHaveBeenCalledOnce()
})
