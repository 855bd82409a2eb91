/** The configuration key for keeping restic repositories. */
import { type KeyTable, optionalSize, type ValuesOf } from '../../tools/config/values.ts'

/** One of restic's packs. */
const QUOTA_BYTES_MIN = 16 * 2 ** 20

export const RESTIC_KEYS = {
  restic_quota: {
    field: 'resticQuotaBytes',
    kind: optionalSize(QUOTA_BYTES_MIN),
    byDefault: () => 'off',
    reloads: true,
    help: 'disk space for the restic repositories of members, or off',
    details:
      'In addition to `quota`. A member also needs the grant `restic:use NAME`. Lowering it or turning it off deletes nothing.',
  },
} as const satisfies KeyTable

export type ResticConfig = ValuesOf<typeof RESTIC_KEYS>
