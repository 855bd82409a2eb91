/** Requests and replies of the local API for what this node is downloading and uploading. */
import { z } from 'zod'
import { count, node, time } from '../../tools/api/schemas.ts'

export const transfer = z.object({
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
export const transferList = z.object({ transfers: z.array(transfer) })
export type TransferList = z.infer<typeof transferList>

export type TransferAction = 'pause' | 'resume' | 'cancel'
