/** Schemas that the routes of several features share. */
import { z } from 'zod'

/** Long enough for a network's name or id. */
const NETWORK_LENGTH_MAX = 128
/** Long enough for a CID, a qualified name, a store path or a multiaddr. */
export const REF_LENGTH_MAX = 512

export const count = z.int().min(0)
export const time = z.iso.datetime()
export const ref = z.string().min(1).max(REF_LENGTH_MAX)
/** A network's local name, or a prefix of its id. Replies always use the local name. */
export const networkRef = z.string().min(1).max(NETWORK_LENGTH_MAX)
/** The fields that identify a node. `name` is null until it is known. */
export const node = { peerId: z.string(), name: z.string().nullable() }

export const errorBody = z.object({
  error: z.object({
    /** An AgentError code (agent/base/error.ts). */
    code: z.string(),
    message: z.string(),
    /** What the user can do about it. */
    next: z.string().exactOptional(),
    /** For a name that the default network lacks: the other networks that have it. */
    elsewhere: z.array(z.string()).exactOptional(),
  }),
})
export type ErrorBody = z.infer<typeof errorBody>

/** Ends a streamed reply that fails after its first line. */
export const errorLine = z.object({ type: z.literal('error'), ...errorBody.shape })
export type ErrorLine = z.infer<typeof errorLine>

const progressLine = z.object({
  type: z.literal('progress'),
  doneBytes: count,
  totalBytes: count,
  /** The publisher's peer id, in a line before the download, if it shares no closed network with this node, or `unknown`. */
  stranger: z.string().exactOptional(),
})
export type ProgressLine = z.infer<typeof progressLine>

/** The lines of a reply that reports progress. The last is `done` or `error`; a stream without either was cut off. */
export function progressEvents<Result extends z.ZodType>(result: Result) {
  return z.union([progressLine, z.object({ type: z.literal('done'), result }), errorLine])
}

/** Something that needs the user's attention. `code` is stable and has the form `noun.state` (`clock.off`). */
export const warning = z.object({ code: z.string(), message: z.string(), next: z.string() })
export type Warning = z.infer<typeof warning>

/** The result of one health check. */
export const check = z.object({
  /** Stable: `noun.state` for a problem (`peers.none`), or just the noun if all is well. */
  id: z.string(),
  /** What was checked, for display. */
  name: z.string(),
  /** `optional` marks a feature that is not set up, which is not a problem. */
  state: z.enum(['ok', 'optional', 'warning', 'failed']),
  message: z.string(),
  /** The command that fixes the problem, or other advice. */
  next: z.string().exactOptional(),
})
export type Check = z.infer<typeof check>
