/** The local API for backups. The reply is not encrypted: the caller does that, because the passphrase may also open older backups. */
import { z } from 'zod'
import type { BlobReader } from '../../tools/api/blob-reader.ts'
import { type Route, route } from '../../tools/api/route.ts'

export function backupRoutes(backup: () => Promise<BlobReader>): Route[] {
  return [
    route({
      method: 'POST',
      path: 'backup',
      summary: 'Back up keys, networks, policies, names, pins and configuration, as a tar.gz that is not encrypted',
      // A caller that sends a passphrase expects encryption, and must be refused.
      input: z.strictObject({}),
      answers: 'bytes',
      handle: backup,
    }),
  ]
}
