/** Hosts that listen only on QUIC, as members of the given networks. */
import { onTestFinished } from 'vitest'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { Gate } from '../../../../agent/engine/mesh/admission/gate.ts'
import type { Host } from '../../../../agent/engine/mesh/host.ts'
import { type Key, type TestNetwork, TestParty } from '../../../protocols/membership/people.ts'
import { quiet, startHost } from './nodes.ts'

export const QUIC = '/ip4/127.0.0.1/udp/0/quic-v1'

export async function member(
  networks: readonly TestNetwork[],
  open = false,
): Promise<{ host: Host; gate: Gate; party: TestParty }> {
  const key = ephemeralNodeKey()
  const party = new TestParty(key as unknown as Key, Date.now())
  party.open = open
  for (const network of networks) party.join(network, network.certify(key.publicKey, { name: 'one' }))
  const gate = new Gate({ party, log: quiet })
  onTestFinished(() => gate[Symbol.dispose]())
  return { host: await startHost({ key, gate, open, listen: [QUIC] }), gate, party }
}
