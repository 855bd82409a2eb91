/** The local API for taking over the image tags and files of a member that is about to go, or has gone. */
import { z } from 'zod'
import { type Route, route } from '../../tools/api/route.ts'
import { networkRef, node, ref } from '../../tools/api/schemas.ts'

/** A repository, a colon and a tag. */
const NAME_LENGTH_MAX = 368

/** `name` is `repository:tag` for an image. `content` is its digest, or the CID of a file, folder or app. */
const item = z.strictObject({
  type: z.enum(['image', 'file', 'folder', 'app']),
  name: z.string().max(NAME_LENGTH_MAX),
  content: ref,
})
export type Adoptable = z.infer<typeof item>

const memberRequest = z.strictObject({ member: ref, network: networkRef.exactOptional() })
const adoptable = z.object({ ...node, network: z.string(), connected: z.boolean(), items: z.array(item) })
export type AdoptableList = z.infer<typeof adoptable>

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
