/** The local API for what this node is downloading and uploading. */
import { z } from 'zod'
import type { Caller } from '../../tools/api/caller.ts'
import { type Route, route } from '../../tools/api/route.ts'
import { count, node, ref, time } from '../../tools/api/schemas.ts'

const transfer = z.object({
  id: z.string(),
  /** `in` is a download; `out` is what one peer is fetching from this node. */
  direction: z.enum(['in', 'out']),
  /** For an upload, what was sent last. */
  name: z.string().nullable(),
  network: z.string(),
  state: z.enum(['running', 'paused', 'done', 'failed', 'cancelled']),
  /** Includes what was here already. */
  doneBytes: count,
  /** null for uploads. It grows while Nix or Podman asks for more. */
  totalBytes: count.nullable(),
  bytesPerSecond: count,
  secondsLeft: count.nullable(),
  startedAt: time,
  endedAt: time.nullable(),
  /** Most bytes first. */
  peers: z.array(z.object({ ...node, bytes: count, bytesPerSecond: count })),
})
export type Transfer = z.infer<typeof transfer>

/** Those under way, then the last ten that ended. */
const transferList = z.object({ transfers: z.array(transfer) })
export type TransferList = z.infer<typeof transferList>

export type TransferAction = 'pause' | 'resume' | 'cancel'

type TransferApi = { list(caller: Caller): Transfer[]; change(id: string, action: TransferAction): Transfer }

export function transferRoutes(api: TransferApi): Route[] {
  const change = (action: TransferAction, method: 'POST' | 'DELETE', path: string, summary: string) =>
    route({
      method,
      path,
      remote: 'admin',
      summary,
      input: z.strictObject({ id: ref }),
      reply: transfer,
      handle: ({ input }) => api.change(input.id, action),
    })
  return [
    route({
      method: 'GET',
      path: 'transfers',
      remote: 'read',
      confines: true,
      summary: 'List downloads and uploads, with their peers and rates',
      reply: transferList,
      handle: ({ caller }) => ({ transfers: api.list(caller) }),
    }),
    change('pause', 'POST', 'transfers/:id/pause', 'Pause a download; whatever asked for it keeps waiting'),
    change('resume', 'POST', 'transfers/:id/resume', 'Resume a paused download'),
    change('cancel', 'DELETE', 'transfers/:id', 'Cancel a download, keeping what has arrived'),
  ]
}
