/** A connection that somebody on its path holds open while nothing crosses it. */
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import { multiaddr } from '@multiformats/multiaddr'
import { expect, it, onTestFinished } from 'vitest'
import { soon } from '../../../support/waiting.ts'
import { until } from '../mesh/nodes.ts'
import { startNetwork, startStatements } from './nodes.ts'

/** One exchange and the time for retries take 45 s. The rest is for a busy machine. */
const CUT_MS_MAX = 75_000

it('is cut after a probe, although stray bytes keep arriving', { timeout: 2 * CUT_MS_MAX }, async () => {
  const [root, victim] = await startNetwork('victim')
  if (victim === undefined) throw new Error('two')
  const [{ statements }, other] = await Promise.all([startStatements(victim), startStatements(root)])
  const ends: Socket[] = []
  const middle = createServer((near) => {
    const far = connect(root.host.ports()[0] ?? 0, '127.0.0.1')
    ends.push(...[near, far].map((end) => end.on('error', () => undefined)))
    near.pipe(far).pipe(near)
  })
  await once(middle.listen(0, '127.0.0.1'), 'listening')
  onTestFinished(() => {
    middle.close()
    for (const end of ends) end.destroy()
  })
  await victim.host.dial([multiaddr(`/ip4/127.0.0.1/tcp/${(middle.address() as AddressInfo).port}`)], soon())
  await until('they compared', () => statements.isCompared(root.peerId))
  // Otherwise the other end may cut first, and connect directly.
  await other.statements[Symbol.asyncDispose]()

  for (const end of ends) {
    end.unpipe()
    // The start of a long frame.
    const trickle = setInterval(() => end.write(Buffer.of(255)), 200)
    onTestFinished(() => clearInterval(trickle))
  }
  statements.probe(root.peerId)
  // The next retry connects again within moments, so `isConnected` could miss the cut.
  await until('it was cut', () => victim.cuts.length > 0, CUT_MS_MAX)
  expect(victim.cuts[0]?.why).toBe('stalled')
})
