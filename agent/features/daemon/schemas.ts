/** Requests and replies of the local API for the running agent's configuration. */
import { z } from 'zod'

export const config = z.object({
  /** The configuration file that was read, if any. */
  file: z.string().nullable(),
  entries: z.array(
    z.object({
      key: z.string(),
      value: z.union([z.string(), z.number(), z.boolean(), z.array(z.string())]),
      origin: z.enum(['default', 'file', 'env', 'flag']),
      /** Name of the file, variable or flag; empty for a default. */
      source: z.string(),
    }),
  ),
})
export type ConfigView = z.infer<typeof config>

/** The keys that changed: those now in force, and those that need a restart. */
export const reloadResult = z.object({ reloaded: z.array(z.string()), restart: z.array(z.string()) })
export type ReloadResult = z.infer<typeof reloadResult>
