/** What is wrong with a node, as the local API reports it. */
import { z } from 'zod'
import { warning } from '../api/schemas.ts'

const trouble = warning.extend({
  /** `down`: something does not work now. A `notice` is worth knowing, but leaves the node healthy. */
  severity: z.enum(['down', 'warning', 'notice']),
  /** Absent if it is about this machine as a whole. */
  network: z.string().exactOptional(),
  /** `peerId` is its machine, and `id` that of an app's instance. */
  about: z
    .object({
      kind: z.enum(['member', 'service', 'app', 'volume']),
      name: z.string(),
      peerId: z.string(),
      id: z.string().exactOptional(),
    })
    .exactOptional(),
  /** Whether it is on this machine. */
  own: z.boolean(),
})
export type Trouble = z.infer<typeof trouble>

export const health = z.object({
  /** The severity of the first warning. `checking`: there is none so far, but the agent has yet to hear from some members. */
  health: z.enum(['healthy', 'checking', 'warning', 'down']),
  /** What is wrong on this machine and in its networks, worst first. */
  warnings: z.array(trouble),
  notices: z.array(trouble),
})
export type Health = z.infer<typeof health>
