/** Requests and replies of the local API for the files of apps and volumes, on any member. */
import { z } from 'zod'

/** Ends an archive that is written. */
export const end = z.strictObject({ type: z.literal('end') })

export type FilesMessage = z.infer<typeof end>
