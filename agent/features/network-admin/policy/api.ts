/** The local API for the policy of a closed network. An omitted `network` means what it does in ../api.ts. */
import { z } from 'zod'
import { networkFor } from '../../../tools/api/caller.ts'
import { type Route, route } from '../../../tools/api/route.ts'
import type { MembershipApi } from '../api.ts'
import { ofNetworkRequest } from '../schemas.ts'
import {
  explainRequest,
  explanation,
  POLICY_TEXT_LENGTH_MAX,
  policyCheck,
  policyView,
  setPolicyRequest,
} from './schemas.ts'

/** Leaves room for JSON escaping, since the body is read before the policy's length can be checked. */
const POLICY_BODY_BYTES_MAX = 1024 * 1024

export function policyRoutes(api: MembershipApi['policy']): Route[] {
  return [
    route({
      method: 'GET',
      path: 'policy',
      remote: 'read',
      confines: true,
      summary: 'Show the policy of a network',
      input: ofNetworkRequest,
      reply: policyView,
      handle: ({ input, caller }) => api.policy(networkFor(caller, input.network), caller.kind === 'local'),
    }),
    route({
      method: 'PUT',
      path: 'policy',
      summary: 'Set the policy of a network; requires the `policy` right, and `replaces` or `force` to drop rules',
      bodyBytesMax: POLICY_BODY_BYTES_MAX,
      input: setPolicyRequest,
      reply: policyView,
      handle: ({ input }) => api.setPolicy(input),
    }),
    route({
      method: 'POST',
      path: 'policy/accept',
      summary: 'Accept that the policy undoes changes that were made on this node',
      input: ofNetworkRequest.extend({ force: z.boolean().optional() }),
      reply: policyView.nullable(),
      handle: ({ input }) => api.acceptPolicy(input.network, input.force),
    }),
    route({
      method: 'POST',
      path: 'policy/check',
      summary: 'Validate a policy without applying it',
      bodyBytesMax: POLICY_BODY_BYTES_MAX,
      input: z.strictObject({ text: z.string().max(POLICY_TEXT_LENGTH_MAX) }),
      reply: policyCheck,
      handle: ({ input }) => api.checkPolicy(input.text),
    }),
    route({
      method: 'POST',
      path: 'policy/explain',
      remote: 'read',
      summary: 'Explain whether one member may perform an action on another, and by which rule',
      input: explainRequest,
      reply: explanation,
      handle: ({ input }) => api.explain(input),
    }),
  ]
}
