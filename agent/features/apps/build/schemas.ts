/** Requests and replies of the local API for building images. */
import { z } from 'zod'
import { networkRef } from '../../../tools/api/schemas.ts'
import { digest } from '../../artifacts/schemas.ts'

const BASES_MAX = 64
/** Of a secret or a context. It becomes part of Podman's options. */
export const INPUT_NAME = /^\w[\w./:@-]{0,254}$/

const named = <Value extends z.ZodType>(value: Value) =>
  z
    .record(z.string().regex(INPUT_NAME), value)
    .refine((all) => Object.keys(all).length <= BASES_MAX, `at most ${BASES_MAX}`)
    .optional()

export const contextReply = z.object({ context: digest })
export const buildRequest = z.strictObject({
  network: networkRef.optional(),
  /** A repository of the network. With a tag, that tag moves to the result. */
  name: z.string().max(1_024),
  context: digest,
  /** The Containerfile's path in the context. */
  file: z.string().max(4_095),
  /** The images that the Containerfile names, as it writes them and with its variables filled in. The build can use no others. */
  bases: z.record(z.string(), z.string()).refine((all) => Object.keys(all).length <= BASES_MAX, `at most ${BASES_MAX}`),
  /** Further contexts, which the Containerfile names as it would an image. */
  contexts: named(digest),
  /** For `RUN --mount=type=secret`, by id. They are not stored, and a result does not depend on their values. */
  secrets: named(z.base64()),
  target: z.string().max(128).optional(),
  args: z.record(z.string(), z.string()).optional(),
  /** Builds even if a result is known. */
  rebuild: z.boolean().optional(),
})
export const buildEvent = z.discriminatedUnion('type', [
  z.object({ type: z.literal('output'), text: z.string() }),
  z.object({
    type: z.literal('done'),
    /** As `agent run --image` takes it, with network and digest. */
    image: z.string(),
    /** The member whose result was used; null if it was built now. */
    foundOn: z.string().nullable(),
  }),
])

export type ContextReply = z.infer<typeof contextReply>
export type BuildRequest = z.infer<typeof buildRequest>
export type BuildEvent = z.infer<typeof buildEvent>
export type Built = Omit<Extract<BuildEvent, { type: 'done' }>, 'type'>
