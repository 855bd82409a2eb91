/** Requests and replies of the local API for the identity of compose projects. */
import { z } from 'zod'
import { appName } from '../../../../protocols/run/app.ts'
import { projectBody } from '../../../../protocols/run/project.ts'

export const claim = z.strictObject({
  project: appName,
  network: z.string().max(128).optional(),
  /** That of the compose file. */
  directory: z.string().max(4_095),
  /** Whether the directory stands for an existing project that others have deployed: in any case, or if `apps` has all of its services and one of its machines is offline. */
  adopt: z.enum(['always', 'offline']).optional(),
  dryRun: z.boolean().optional(),
  ...projectBody.pick({ apps: true, changed: true, sentTo: true, written: true }).partial().shape,
})

export const projectView = z.object({
  /** Those called `PROJECT--NAME`, also on machines that are offline. */
  volumes: z.array(z.string()),
  /** All the network's replicated volumes. */
  replicated: z.array(z.string()),
  written: projectBody.shape.written,
})

export type ProjectClaim = z.infer<typeof claim>
export type ProjectView = z.infer<typeof projectView>
