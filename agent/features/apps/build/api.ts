/** The local API for building images: first upload the context, then ask for the build. Nix builds need no route but `publish`. */
import { z } from 'zod'
import { type Route, route } from '../../../tools/api/route.ts'
import { networkRef } from '../../../tools/api/schemas.ts'
import { digest } from '../../artifacts/api.ts'

const BASES_MAX = 64
/** Of a secret or a context. It becomes part of Podman's options. */
export const INPUT_NAME = /^\w[\w./:@-]{0,254}$/

const named = <Value extends z.ZodType>(value: Value) =>
  z
    .record(z.string().regex(INPUT_NAME), value)
    .refine((all) => Object.keys(all).length <= BASES_MAX, `at most ${BASES_MAX}`)
    .optional()

const contextReply = z.object({ context: digest })
const buildRequest = z.strictObject({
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
const buildEvent = z.discriminatedUnion('type', [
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

type BuildApi = {
  store(tar: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<ContextReply>
  build(request: BuildRequest, say: (text: string) => void, signal: AbortSignal): Promise<Built>
}

export function buildRoutes(api: BuildApi): Route[] {
  return [
    route({
      method: 'POST',
      path: 'builds/context',
      remote: 'admin',
      summary: 'Store the request body, a tar archive, as the context of the next build',
      takes: 'query and bytes',
      reply: contextReply,
      handle: ({ upload, signal }) => api.store(upload, signal),
    }),
    route({
      method: 'POST',
      path: 'builds',
      remote: 'admin',
      summary: 'Build an image and push it to the network, unless a trusted member has built the same',
      input: buildRequest,
      answers: 'events',
      reply: buildEvent,
      async handle({ input, emit, signal }) {
        emit({ type: 'done', ...(await api.build(input, (text) => emit({ type: 'output', text }), signal)) })
      },
    }),
  ]
}
