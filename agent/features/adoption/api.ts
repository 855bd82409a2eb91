/** The local API for taking over the image tags and files of a member that is about to go, or has gone. */
import { z } from 'zod'
import { type Route, route } from '../../tools/api/route.ts'
import { networkRef, ref } from '../../tools/api/schemas.ts'
import { type Adoptable, type AdoptableList, adoptable, item } from './schemas.ts'

const memberRequest = z.strictObject({ member: ref, network: networkRef.exactOptional() })

type AdoptionApi = {
  list(member: string, network: string | undefined): AdoptableList
  adopt(member: string, network: string | undefined, wanted: Adoptable, signal: AbortSignal): Promise<Adoptable>
}

export function adoptionRoutes(api: AdoptionApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'members/:member/adoptable',
      summary: 'List the tags that a present or former member moved last, and the files that only it published',
      input: memberRequest,
      reply: adoptable,
      handle: ({ input }) => api.list(input.member, input.network),
    }),
    route({
      method: 'POST',
      path: 'members/:member/adopt',
      summary: 'Fetch one of them and publish it from this node, unless its content has changed since it was listed',
      input: memberRequest.extend({ item }),
      reply: item,
      handle: ({ input, signal }) => api.adopt(input.member, input.network, input.item, signal),
    }),
  ]
}
