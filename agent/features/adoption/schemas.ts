/** Requests and replies of the local API for taking over the image tags and files of a member that is about to go, or has gone. */
import { z } from 'zod'
import { node, ref } from '../../tools/api/schemas.ts'

/** A repository, a colon and a tag. */
const NAME_LENGTH_MAX = 368

/** `name` is `repository:tag` for an image. `content` is its digest, or the CID of a file, folder or app. */
export const item = z.strictObject({
  type: z.enum(['image', 'file', 'folder', 'app']),
  name: z.string().max(NAME_LENGTH_MAX),
  content: ref,
})
export type Adoptable = z.infer<typeof item>
export const adoptable = z.object({ ...node, network: z.string(), connected: z.boolean(), items: z.array(item) })
export type AdoptableList = z.infer<typeof adoptable>
