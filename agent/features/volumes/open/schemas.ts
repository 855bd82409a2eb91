/** Requests and replies of the local API for reading a snapshot's files. */
import { z } from 'zod'
import { snapshotName, volumeKey } from '../../../../protocols/volume/volume.ts'
import { fileEntries } from '../../../../protocols/volume-files/files.ts'
import { networkRef } from '../../../tools/api/schemas.ts'

/** `volume` is `NAME.ID`. */
export const opened = z.strictObject({ network: networkRef, volume: volumeKey, snapshot: snapshotName })
export const listing = z.object({ entries: fileEntries, more: z.boolean() })

export type Opened = z.infer<typeof opened>
export type Listing = z.infer<typeof listing>
