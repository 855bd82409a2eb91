/** Configuration keys for storing and serving content. */
import { type KeyTable, optionalPort, rate, size } from '../../tools/config/values.ts'

const BULK_PORT = 7_476
const QUOTA_BYTES_MIN = 2 ** 20
/** Below this rate, a 256 KiB piece takes so long that requesters time out. */
const UPLOAD_RATE_BYTES_MIN = 2 ** 16

export const STORAGE_KEYS = {
  quota: {
    field: 'quotaBytes',
    kind: size(QUOTA_BYTES_MIN),
    byDefault: () => '20GiB',
    reloads: true,
    help: 'disk space for fetched and uploaded content',
  },
  upload_rate: {
    field: 'uploadRateBytes',
    kind: rate(UPLOAD_RATE_BYTES_MIN),
    byDefault: () => 'off',
    reloads: true,
    help: 'limit on content sent to peers, such as 10MiB/s or 80Mbit/s, or off',
    details:
      'Shared fairly among the requesting peers. Other traffic to strangers, such as records, gets a further quarter of it, or at least 64 KiB/s.',
  },
  lanes: {
    field: 'lanePort',
    kind: optionalPort,
    byDefault: () => BULK_PORT,
    help: 'TCP port for bulk connections, which speed up large transfers; 0 for any, or off',
    details:
      'Bound on the addresses of `listen`, and encrypted with keys exchanged over the peer connection. If the port is in use, the agent picks another.',
  },
} as const satisfies KeyTable
