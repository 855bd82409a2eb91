/** The local API for revoking and replacing members and for delegating, with the previews of what each would end. */
import { z } from 'zod'
import { type Route, route } from '../../../tools/api/route.ts'
import { networkRef } from '../../../tools/api/schemas.ts'
import type { MembershipApi } from '../api.ts'
import { inviteResult, member } from '../schemas.ts'
import {
  delegateRequest,
  delegation,
  delegationPlan,
  KEPT_MAX,
  replacementPlan,
  replaceRequest,
  revocationPlan,
  revokeRequest,
  revokeResult,
} from './schemas.ts'

export function replacementRoutes(api: MembershipApi['replacements']): Route[] {
  return [
    route({
      method: 'POST',
      path: 'members/:member/replace/plan',
      summary: 'Preview what a machine would take over from a present or former member',
      input: z.strictObject({ member, network: networkRef.exactOptional() }),
      reply: replacementPlan,
      handle: ({ input }) => api.plan(input.member, input.network),
    }),
    route({
      method: 'POST',
      path: 'members/:member/replace',
      summary: 'Invite a machine in place of a revoked member; it gets that member’s rules as it joins',
      input: replaceRequest,
      reply: inviteResult,
      handle: ({ input: { member, ...request } }) => api.replace(member, request),
    }),
  ]
}

export function revocationRoutes(api: MembershipApi['revocations']): Route[] {
  return [
    route({
      method: 'POST',
      path: 'networks/:network/delegate/plan',
      summary: 'Preview what a delegation would take away',
      input: delegateRequest,
      reply: delegationPlan,
      handle: ({ input: { network, ...request } }) => api.delegationPlan(network, request),
    }),
    route({
      method: 'POST',
      path: 'networks/:network/delegate',
      summary: 'Allow a member to issue, revoke or set the policy; requires the root key',
      input: delegateRequest,
      reply: delegation,
      handle: ({ input: { network, ...request } }) => api.delegate(network, request),
    }),
    route({
      method: 'POST',
      path: 'members/:member/revoke/plan',
      summary: 'Preview the effects of revoking a key',
      input: revokeRequest,
      reply: revocationPlan,
      handle: ({ input: { member, ...request } }) => api.revocationPlan(member, request),
    }),
    route({
      method: 'POST',
      path: 'members/:member/revoke',
      summary: 'Permanently revoke a key as a member, and optionally as an issuer',
      input: revokeRequest,
      // For `keepAsShown`, whose size the revoked delegate chooses.
      bodyBytesMax: KEPT_MAX * 4_096,
      bodyValuesMax: KEPT_MAX * 64,
      reply: revokeResult,
      handle: ({ input: { member, ...request } }) => api.revoke(member, request),
    }),
  ]
}
