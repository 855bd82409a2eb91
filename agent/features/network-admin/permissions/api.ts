/** The local API for a matrix of permissions: many decisions at once, and what changing one would do. */
import { z } from 'zod'
import type { Networks } from '../../../engine/credentials/joined-networks.ts'
import { publisherOf } from '../../../engine/credentials/keys/peer-id.ts'
import { type Route, route } from '../../../tools/api/route.ts'
import { networkRef, ref } from '../../../tools/api/schemas.ts'
import type { MembershipApi } from '../api.ts'
import { edited, grantsIn } from '../policy-edit.ts'
import { effectsOf, subjectsOf } from '../policy-preview.ts'
import { edit, matrix } from './schemas.ts'

/** Together with the largest policy, about a second's work. */
const QUESTIONS_MAX = 64
const MEMBERS_MAX = 24

const network = networkRef.exactOptional()
/** Members are given by their peer ids. */
const matrixRequest = z.strictObject({
  network,
  from: z.array(ref).max(MEMBERS_MAX),
  questions: z.array(z.strictObject({ to: ref, verb: ref })).max(QUESTIONS_MAX),
})

const editRequest = z.strictObject({ network, effect: z.enum(['allow', 'deny']), member: ref, verb: ref })

export function permissionRoutes(
  api: Pick<MembershipApi, 'members' | 'policy'>,
  networks: Pick<Networks, 'meant'>,
): Route[] {
  return [
    route({
      method: 'POST',
      path: 'policy/matrix',
      summary: 'Decide several actions for several members; `policy/explain` gives the reason for one',
      input: matrixRequest,
      reply: matrix,
      handle({ input }) {
        const membership = networks.meant(input.network)
        const members = new Map(
          api.members.members(membership.id).members.map((one) => {
            const key = publisherOf(one.peerId) as Uint8Array
            return [one.peerId, subjectsOf(one).map((as) => ({ ...as, invitedAs: as.invitedAs, key }))]
          }),
        )
        const as = (peerId: string) => members.get(peerId) ?? []
        const may = (from: string, to: string, verb: string) =>
          as(from).some((one) => as(to).some((other) => membership.decide(one, other, verb).allowed))
        return { allowed: input.questions.map(({ to, verb }) => input.from.map((from) => may(from, to, verb))) }
      },
    }),
    route({
      method: 'POST',
      path: 'policy/edit',
      summary: 'Preview `agent allow` or `agent deny` for one member, without applying it',
      input: editRequest,
      reply: edit,
      handle({ input: { network, effect, member, verb } }) {
        const before = api.policy.policy(network)
        const { text } = edited(before.text, effect, `peer:${api.members.member(member, network).peerId}`, verb)
        const effects = effectsOf(
          grantsIn(before.text).grants,
          grantsIn(text).grants,
          api.members.members(network).members,
        )
        return { text, replaces: before.id, effects }
      },
    }),
  ]
}
