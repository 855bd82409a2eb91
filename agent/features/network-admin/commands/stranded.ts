/** The apps and replicated volumes that a member would take with it if it were revoked. */

import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import type { InstanceList } from '../../apps/schemas.ts'
import type { VolumeView } from '../../volumes/schemas.ts'

const NAMED_MAX = 20

/** `lines` name each, for people. `canMove`: the member is online, so nothing has to be lost. */
export type Stranded = { lines: string[]; canMove: boolean }

/** Goes by this node's records alone, and never rejects: nothing may hold up a revocation. */
export async function strandedOn({ client }: Session, peerId: string, network: string): Promise<Stranded> {
  const [{ instances }, { volumes }] = await Promise.all([
    client.get<InstanceList>('instances', { network }).catch(() => ({ instances: [] })),
    client.get<{ volumes: VolumeView[] }>('volumes', { network }).catch(() => ({ volumes: [] })),
  ])
  const apps = instances.filter((one) => one.peerId === peerId && !one.replaced && one.state !== 'exited')
  const attached = volumes.filter(({ writer }) => writer?.peerId === peerId)
  const all = [
    ...attached.map(({ ref, holders }) =>
      holders.some(({ takenMs }) => takenMs !== undefined)
        ? `the volume ${ref}: whatever its copies lack by then is lost`
        : `the volume ${ref}: it has no copy, so the network loses all of it`,
    ),
    ...apps.map(({ name, failover }) => `the app ${name}${failover ? ', which a standby takes over' : ''}`),
  ]
  const more = all.length > NAMED_MAX ? [`and ${all.length - NAMED_MAX} more`] : []
  const lines = [...all.slice(0, NAMED_MAX), ...more].map((one) => printable(`  ${one}`))
  return {
    lines: all.length === 0 ? [] : ['These are on that machine:', ...lines],
    canMove: apps.some(({ online }) => online) || attached.some(({ writer }) => writer?.isOnline),
  }
}

/** A revoked machine's apps run on, and what they write no longer reaches the copies. @throws {AgentError} `taken` */
export function expectMoved(name: string, { lines, canMove }: Stranded): void {
  if (!canMove) return
  throw new AgentError('taken', [`${printable(name)} is still in use, so nothing was changed.`, ...lines].join('\n'), {
    next: 'Move them with `agent move APP NODE` and `agent volume move VOLUME NODE`, or add --force to leave them there.',
  })
}
