/** Configuration keys for volumes. */

import { VOLUMES_SOCKET } from '../../system/helpers/volumes/names.ts'
import { duration, type KeyTable, optionalPath, optionalSize, type ValuesOf } from '../../tools/config/values.ts'

const DAY_MS = 86_400_000

export const VOLUME_KEYS = {
  volume_helper: {
    field: 'volumeHelper',
    kind: optionalPath,
    byDefault: () => VOLUMES_SOCKET,
    help: 'socket of the root helper that mounts volumes, or off',
    details: '`sudo agent install --volumes` creates the default one. Until then, this machine cannot attach volumes.',
  },
  volume_room: {
    field: 'volumeRoomBytes',
    kind: optionalSize(0, 'auto'),
    byDefault: () => 'auto',
    reloads: true,
    help: 'disk space for copies of other members’ volumes, or auto',
    details:
      'With the root helper, `auto` is what its disk has free, and 0 refuses all copies. A volume that another member moves here counts as one. Without it, `auto` is 0, and a size lets this machine keep copies in its state directory; it cannot attach or open those, but other members can fetch them.',
  },
  volume_grace: {
    field: 'volumeGraceMs',
    kind: duration(1_000, 90 * DAY_MS),
    byDefault: () => '1h',
    reloads: true,
    help: 'how long a member with a copy of a volume may be offline before another gets one',
  },
} as const satisfies KeyTable

export type VolumeConfig = ValuesOf<typeof VOLUME_KEYS>
