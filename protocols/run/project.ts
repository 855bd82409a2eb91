/** The `project` record, in which a member that has deployed a compose project says from where, and what it has changed. See spec.md. */
import { z } from 'zod'
import { TIME_MS_MAX } from '../artifact/artifact.ts'
import { appName } from './app.ts'
import { peerId } from './instance.ts'

export const PROJECT_KIND = 'project'
/** Of one member. */
export const DIRECTORIES_MAX = 8
/** Of services, and of written paths. */
export const LIST_MAX = 256

const time = z.int().min(0).max(TIME_MS_MAX)
const names = z.array(appName).max(LIST_MAX)

/** Unknown fields are ignored. */
export const projectBody = z.object({
  /** Tells the project from earlier ones of that name. Only the records with the latest time count. */
  createdMs: time,
  /** Those on the publisher's machine that stand for the project. */
  directories: z.array(z.string().max(4_095)).max(DIRECTORIES_MAX),
  /** The remaining fields are those of the record with the latest time. */
  updatedMs: time,
  /** Each comes after those that it needs. */
  apps: names,
  /** The apps that the last deployment which changed any has updated. */
  changed: names,
  /** The nodes at which the last update of the directory volume belongs to that deployment. */
  sentTo: z.array(peerId).max(LIST_MAX),
  /** The paths in its directory volume that containers could write to, now or earlier. */
  written: z.array(z.string().max(4_095)).max(LIST_MAX),
})

export type ProjectBody = z.infer<typeof projectBody>
