/**
 * The local API for closed networks: memberships, invitations and members.
 *
 * An omitted `network` means the node's only closed network; if it has none or several, that is a `usage` error.
 */
import { z } from 'zod'
import { type Caller, networkFor, sees } from '../../tools/api/caller.ts'
import { type Route, route } from '../../tools/api/route.ts'
import type { InvitationRequests } from './requests/invitations.ts'
import type { MemberRequests } from './requests/members.ts'
import type { NetworkRequests } from './requests/networks.ts'
import type { PolicyRequests } from './requests/policy.ts'
import type { ReplacementRequests } from './requests/replacements.ts'
import type { RevocationRequests } from './requests/revocations.ts'
import {
  createNetworkRequest,
  exportedRoot,
  flag,
  importRequest,
  invitation,
  invitationList,
  inviteRequest,
  inviteResult,
  joinRequest,
  joinResult,
  labelRequest,
  labelResult,
  memberDetail,
  memberList,
  memberRequest,
  type NetworkDetail,
  network,
  networkDetail,
  networkList,
  ofNetworkRequest,
  renameRequest,
  renameResult,
  restoreRequest,
} from './schemas.ts'

/** A multiaddr with a DNS name of full length, and a peer id. */
const ADDRESS_LENGTH_MAX = 400

// Requests.

const networkRequest = z.strictObject({ network })
/** `id` may be a prefix. */
const invitationRequest = z.strictObject({
  id: z.string().regex(/^[0-9a-f]{4,16}$/, 'must be 4 to 16 hexadecimal digits'),
})

/** `address` is a multiaddr that ends with a peer id. */
const dialRequest = invitationRequest.extend({ address: z.string().max(ADDRESS_LENGTH_MAX) })

type Public<T> = Pick<T, keyof T>

/** One method for each route. */
export type MembershipApi = {
  networks: Public<NetworkRequests>
  invitations: Public<InvitationRequests>
  members: Public<MemberRequests>
  revocations: Public<RevocationRequests>
  replacements: Public<ReplacementRequests>
  policy: Public<PolicyRequests>
}

export function memberRoutes(api: MembershipApi): Route[] {
  return [...networkRoutes(api.networks), ...invitationRoutes(api.invitations), ...certificateRoutes(api.members)]
}

function shownTo({ kind, confinedTo }: Caller, network: NetworkDetail): NetworkDetail {
  const { isDefault: _, ...confined } = network
  return kind === 'local' ? network : { ...(confinedTo === undefined ? network : confined), invitations: [] }
}

function networkRoutes(api: MembershipApi['networks']): Route[] {
  return [
    route({
      method: 'GET',
      path: 'networks',
      remote: 'read',
      confines: true,
      summary: 'List the networks that this node is in',
      reply: networkList,
      handle: ({ caller }) => {
        const { networks, open } = api.networks()
        return {
          networks: networks.filter(({ name }) => sees(caller, name)).map((one) => shownTo(caller, one)),
          open: sees(caller, open?.name) ? open : null,
        }
      },
    }),
    route({
      method: 'POST',
      path: 'networks',
      summary: 'Create a network, generating its root key on this node',
      input: createNetworkRequest,
      reply: networkDetail,
      handle: ({ input }) => api.createNetwork(input),
    }),
    route({
      method: 'GET',
      path: 'networks/:network',
      remote: 'read',
      confines: true,
      summary: 'Show a network by its local name or a prefix of its id',
      input: networkRequest,
      reply: networkDetail,
      handle: ({ input, caller }) => shownTo(caller, api.network(networkFor(caller, input.network) ?? input.network)),
    }),
    route({
      method: 'DELETE',
      path: 'networks/:network',
      summary: 'Leave a network; with `force`, even if that destroys the only copy of its root key',
      input: z.strictObject({ network, force: flag }),
      reply: networkDetail,
      handle: ({ input }) => api.leaveNetwork(input.network, input.force),
    }),
    route({
      method: 'POST',
      path: 'networks/:network/root/export',
      summary: 'Export the root key, for the caller to encrypt',
      input: networkRequest,
      reply: exportedRoot,
      handle: ({ input }) => api.exportRoot(input.network),
    }),
    route({
      method: 'POST',
      path: 'networks/:network/root/import',
      summary: 'Import an exported root key',
      input: importRequest,
      reply: networkDetail,
      handle: ({ input: { network, ...request } }) => api.importRoot(network, request),
    }),
    route({
      method: 'POST',
      path: 'networks/restore',
      summary: 'Join a network using only its exported root key',
      input: restoreRequest,
      reply: networkDetail,
      handle: ({ input }) => api.restoreNetwork(input),
    }),
    route({
      method: 'POST',
      path: 'networks/:network/root/remove',
      summary: 'Remove the root key from this node after it has been exported',
      input: networkRequest,
      reply: networkDetail,
      handle: ({ input }) => api.removeRoot(input.network),
    }),
  ]
}

function invitationRoutes(api: MembershipApi['invitations']): Route[] {
  return [
    route({
      method: 'GET',
      path: 'invitations',
      summary: 'List the invitations that this node created, by default in all networks',
      input: ofNetworkRequest,
      reply: invitationList,
      handle: ({ input }) => ({ invitations: api.invitations(input.network) }),
    }),
    route({
      method: 'POST',
      path: 'invitations',
      summary: 'Create an invitation; its token is a secret that lets the holder join',
      input: inviteRequest,
      reply: inviteResult,
      handle: ({ input }) => api.invite(input),
    }),
    route({
      method: 'DELETE',
      path: 'invitations/:id',
      summary: 'Withdraw an invitation; members that already used it stay',
      input: invitationRequest,
      reply: invitation,
      handle: ({ input }) => api.withdrawInvitation(input.id),
    }),
    route({
      method: 'POST',
      path: 'invitations/:id/dial',
      summary: 'Dial a machine that has the token but cannot reach this node, and wait until it has joined',
      input: dialRequest,
      reply: memberDetail,
      handle: ({ input, signal }) => api.dial(input.id, input.address, signal),
    }),
    route({
      method: 'POST',
      path: 'join',
      summary: 'Join a network with a token',
      input: joinRequest,
      reply: joinResult,
      handle: ({ input, signal }) => api.join(input, signal),
    }),
  ]
}

function certificateRoutes(api: MembershipApi['members']): Route[] {
  return [
    route({
      method: 'GET',
      path: 'members',
      remote: 'read',
      confines: true,
      summary: 'List the members of a network',
      input: ofNetworkRequest,
      reply: memberList,
      handle: ({ input, caller }) => api.members(networkFor(caller, input.network)),
    }),
    route({
      method: 'GET',
      path: 'members/:member',
      remote: 'read',
      confines: true,
      summary: 'Show a member by name or peer id',
      input: memberRequest,
      reply: memberDetail,
      handle: ({ input, caller }) => api.member(input.member, networkFor(caller, input.network)),
    }),
    route({
      method: 'POST',
      path: 'members/:member/labels',
      summary: 'Change the labels of a member by issuing a new certificate',
      input: labelRequest,
      reply: labelResult,
      handle: ({ input: { member, ...request } }) => api.label(member, request),
    }),
    route({
      method: 'POST',
      path: 'members/:member/name',
      summary: 'Rename a member without changing its permissions, or `confirm` its name; requires the root key',
      input: renameRequest,
      reply: renameResult,
      handle: ({ input: { member, ...request } }) => api.rename(member, request),
    }),
  ]
}
