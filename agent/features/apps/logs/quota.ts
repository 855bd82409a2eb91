/** How much room a replica's log gets, over all its versions. */
import type { App } from '../../../../protocols/run/app.ts'

const MIB = 1024 * 1024
const SERVER_BYTES = 64 * MIB
/** A job's output is its result. */
const JOB_BYTES = 1024 * MIB
/** The oldest of this many files is deleted when the newest is full. */
const FILES = 4

/** `fileBytes` is for the file that Podman writes to, and `roomBytes` for the earlier ones. */
export function logQuotaOf({ app, project }: { app: App; project?: string | undefined }) {
  const { logBytes = app.restart === undefined && project === undefined ? JOB_BYTES : SERVER_BYTES } = app
  const fileBytes = Math.floor(logBytes / FILES)
  return { logBytes, fileBytes, roomBytes: logBytes - fileBytes }
}
