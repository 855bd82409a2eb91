/** For routes that read their bodies themselves. */
import type { FastifyInstance } from 'fastify'

/** RFC 9110, section 8.3.1, without the parameters. */
const MEDIA_TYPE = /^[\w!#$%&'*+.^`|~-]+\/[\w!#$%&'*+.^`|~-]+\s*(?:;|$)/

/** Passes every body in the scope on as a stream, regardless of its content type. */
export function takeRawBodies(scope: FastifyInstance): void {
  scope.removeAllContentTypeParsers()
  scope.addContentTypeParser('*', (_request, payload, done) => done(null, payload))
  // Fastify refuses an invalid one before any parser runs, and Docker's library 2.7 sends an empty one.
  scope.addHook('onRequest', ({ raw: { headers } }, _reply, done) => {
    if (!MEDIA_TYPE.test(headers['content-type'] ?? '')) delete headers['content-type']
    done()
  })
}
