/** Backups of a running agent, streamed to `agent backup`. */

import { createReadStream, statSync } from 'node:fs'
import { VERSION } from '../../base/version.ts'
import type { Context } from '../../engine/context.ts'
import type { Audit } from '../../engine/credentials/audit/audit.ts'
import type { Part } from '../../feature.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import { backupRoutes } from './api.ts'
import { clearBackup, makeBackup } from './make.ts'

/** `configFile` returns the path of the configuration file in force, if there is one. */
export function startBackup(
  { config, key, log }: Context<DaemonConfig>,
  { audit, configFile }: { audit: Pick<Audit, 'append'>; configFile: () => string | undefined },
): Part {
  const { state: directory, name } = config
  clearBackup(directory)
  const routes = backupRoutes(async () => {
    const node = { version: VERSION, peerId: key.peerId, name }
    const path = await makeBackup({ directory, configFile: configFile(), node })
    const sizeBytes = statSync(path).size
    audit.append({ event: 'backup.made' })
    log.info({ sizeBytes }, 'backup.made')
    return {
      sizeBytes,
      read: (offset, length, signal) =>
        createReadStream(path, { start: offset, end: offset + length - 1, signal }) as AsyncIterable<Buffer>,
      close: () => clearBackup(directory),
    }
  })
  return { routes }
}
