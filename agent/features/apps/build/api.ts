/** The local API for building images: first upload the context, then ask for the build. Nix builds need no route but `publish`. */
import { type Route, route } from '../../../tools/api/route.ts'
import { type BuildRequest, type Built, buildEvent, buildRequest, type ContextReply, contextReply } from './schemas.ts'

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
