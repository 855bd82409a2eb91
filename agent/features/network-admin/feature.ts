/** Managing networks: creating, joining and leaving them, invitations, members, policies and the audit log. */

import { AgentError } from '../../base/error.ts'
import { counter, gauge, type MetricTable, meter } from '../../base/metric.ts'
import type { Context } from '../../engine/context.ts'
import type { Mesh } from '../../engine/mesh/start.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Part } from '../../feature.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import { memberRoutes } from './api.ts'
import { auditRoutes } from './audit/api.ts'
import { UsedTokens } from './join-file.ts'
import { Joining } from './joining.ts'
import type { MembersConfig } from './keys.ts'
import { permissionRoutes } from './permissions/api.ts'
import { policyRoutes } from './policy/api.ts'
import { membershipApi } from './requests/handlers.ts'
import { type MembershipParts, networkWith } from './requests/parts.ts'
import { presentOrFormer } from './requests/replacements.ts'
import { replacementRoutes, revocationRoutes } from './revocation/api.ts'
import type { NetworkDetail, NetworkView } from './schemas.ts'
import {
  contestedWarnings,
  delegationWarnings,
  earlyPolicyWarning,
  invitationWarnings,
  inviterWarning,
  lostWarning,
  misledWarning,
  networkWarnings,
  removalWarnings,
  restoredWarning,
  rightsWarnings,
  roomWarnings,
  syncWarnings,
} from './warnings.ts'

type MembersDeps = Pick<Mesh, 'host' | 'traversal'> &
  Pick<MembershipParts, 'reach' | 'shareOf'> & { admission: AdmissionControl; networks: RunningNetworks }
type Metered = { networks: RunningNetworks; overview: () => NetworkView[] }

export const METRICS: MetricTable<Metered> = {
  undernet_networks: gauge('Networks that this node is in.', ['kind'], ({ overview }) =>
    ['closed', 'open'].map((kind) => [overview().filter((one) => one.kind === kind).length, kind]),
  ),
  undernet_networks_failed: gauge('Networks that failed to start.', [], ({ networks }) => networks.failed().length),
  undernet_network_nodes: gauge('Nodes online, including this one.', ['network'], ({ overview }) =>
    overview().map(({ nodes, name }) => [nodes, name]),
  ),
  undernet_network_members: gauge('Known members, online or not.', ['network'], ({ overview }) =>
    overview().flatMap(({ members, name }) => (members === undefined ? [] : [[members, name] as const])),
  ),
  undernet_certificate_expiry_timestamp_seconds: gauge(
    "When this node's certificate expires, in seconds since 1970.",
    ['network'],
    ({ overview }) =>
      overview().flatMap(({ member, name }) => (member ? [[Date.parse(member.expires) / 1_000, name] as const] : [])),
  ),
  undernet_records: gauge('Stored records.', ['network'], stored('records')),
  undernet_records_bytes: gauge('Size of the stored records.', ['network'], stored('bytes')),
  undernet_record_publishers: gauge('Nodes whose records are stored.', ['network'], stored('publishers')),
  undernet_records_received_total: counter('Records received from peers.', ['network', 'outcome'], ({ networks }) =>
    networks
      .list()
      .flatMap(({ records, name }) =>
        [...records.received()].map(([outcome, count]) => [count, name, outcome] as const),
      ),
  ),
}

export function startMembers({ config, db, log }: Context<MembersConfig & DaemonConfig>, deps: MembersDeps) {
  const { host, reach, traversal, admission, networks: running } = deps
  const { networks, issuer, invitations, audit, gate } = admission
  const { name, joinFile } = config
  const { guests } = traversal
  const joining = new Joining({ gate, host, reach, guests, networks, used: new UsedTokens(db), name, log })
  // Before any server opens, so that no name means a stranger's meanwhile.
  const joinFromFile = joinFile === undefined ? undefined : joining.readFile(joinFile)
  const parts = {
    ...deps,
    name,
    networks,
    running,
    issuer,
    invitations,
    joining,
    guests,
    audit,
    gate,
  }
  const api = membershipApi(parts)
  /** For `agent status`. */
  const overview = (): NetworkView[] => {
    const { networks: closed, open } = api.networks.networks()
    return [...(open === null ? [] : [open]), ...closed.map(briefView)]
  }
  /** Warnings also speak of former members. */
  const names = {
    byKey: (id: string) => issuer.names.byKey(id),
    nameOf(id: string, key: Uint8Array) {
      const [membership, name] = [networks.get(id), issuer.names.nameOf(id, key)]
      return membership && name && admission.nameOf(membership, { key, name })
    },
  }
  const part: Part = {
    routes: [
      ...memberRoutes(api),
      ...revocationRoutes(api.revocations),
      ...replacementRoutes(api.replacements),
      ...policyRoutes(api.policy),
      ...auditRoutes(api.networks, audit),
      ...permissionRoutes(api, networks),
    ],
    metrics: meter(METRICS, { networks: running, overview }),
    warnings: () => [
      ...networkWarnings({
        memberships: networks.list(),
        failed: running.failed(),
        orphans: networks.orphans,
        names,
        now: Date.now(),
      }),
      ...networks.list().flatMap((one) => (networks.isFromBackup(one.id) ? restoredWarning(one) : [])),
      ...networks.list().flatMap((one) => inviterWarning(one, networks.awaited(one.id), Date.now()) ?? []),
      ...running.closed().flatMap(({ membership, members }) => rightsWarnings(membership, members.list(), Date.now())),
      ...networks.list().flatMap((membership) => lostWarning(membership, issuer.history, names) ?? []),
      ...networks.list().flatMap((membership) => removalWarnings(membership, issuer.removals, names)),
      ...networks.list().flatMap((membership) => invitationWarnings(membership, invitations, names)),
      ...networks.list().flatMap((membership) => delegationWarnings(membership, names, Date.now())),
      ...running.closed().flatMap(contestedWarnings),
      ...running.closed().flatMap((network) => earlyPolicyWarning(network, names) ?? []),
      ...running.closed().flatMap((network) => misledWarning(network) ?? []),
      ...syncWarnings(running.closed()),
      ...roomWarnings(running.list()),
      ...joining.warnings(),
    ],
    withdraw(network) {
      if (!(network instanceof ClosedNetwork)) return 0
      network.members.announceLeaving()
      return 1
    },
    open(stack) {
      stack.use(joining)
      joinFromFile?.()
    },
  }
  /** Also of a former member. */
  const keyOf = (reference: string, wanted: string | undefined) => {
    const membership = networkWith(parts, [reference], wanted)
    const network = running.getClosed(membership.id)
    if (network === undefined)
      throw new AgentError('failed', `the network "${membership.name}" is not running`, {
        next: '`agent status` shows why.',
      })
    return { network, ...presentOrFormer(parts, membership, reference) }
  }
  return { overview, keyOf, part }
}

function briefView({ id, name, kind, nodes, member, members, share }: NetworkDetail): NetworkView {
  return { id, name, kind, nodes, ...(share && { share }), member, members }
}

function stored(field: 'records' | 'bytes' | 'publishers') {
  return ({ networks }: Metered) => networks.list().map(({ records, name }) => [records.counts()[field], name] as const)
}
