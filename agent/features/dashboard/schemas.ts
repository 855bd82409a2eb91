/** Requests and replies of the local API for the dashboard's links, and the event stream that keeps the page and scripts up to date. */
import { z } from 'zod'
import { count, errorBody } from '../../tools/api/schemas.ts'

/** The reply of a watched endpoint: once at the start, and then whenever it has changed. */
export const change = z.object({
  path: z.string(),
  value: z.unknown().exactOptional(),
  error: errorBody.shape.error.exactOptional(),
})
export type Change = z.infer<typeof change>

/** The link is `URL/#code=CODE`. */
export const link = z.object({ url: z.string(), code: z.string(), validSeconds: count })
export type Link = z.infer<typeof link>

/** The link is `http://ADDRESS/#view=KEY`. */
export const share = z.object({ address: z.string(), key: z.string() })
export type Share = z.infer<typeof share>

export const ended = z.object({ ended: count })
export type Ended = z.infer<typeof ended>

/** `isForward`: names do not work on this machine, so the URL is that of a temporary forward. */
export const opened = z.object({ url: z.string(), isForward: z.boolean() })
export type Opened = z.infer<typeof opened>

/** Work that the page has started. `path` is that of its request, such as `instances/:ref/restart`. */
const task = z.object({
  id: z.string(),
  path: z.string(),
  ref: z.string().nullable(),
  state: z.enum(['running', 'done', 'failed']),
  error: errorBody.shape.error.exactOptional(),
})
export type Task = z.infer<typeof task>
export const taskList = z.object({ tasks: z.array(task) })
export type TaskList = z.infer<typeof taskList>
