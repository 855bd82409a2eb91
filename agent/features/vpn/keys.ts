/** The configuration key for the VPN. */

import { NET_SOCKET } from '../../system/helpers/vpn/names.ts'
import { type KeyTable, optionalPath, type ValuesOf } from '../../tools/config/values.ts'

export const VPN_KEYS = {
  vpn_helper: {
    field: 'vpnHelper',
    kind: optionalPath,
    byDefault: () => NET_SOCKET,
    help: 'socket of the helper that sets up the VPN, or off',
    details: '`sudo agent install --vpn` creates the default one. The VPN stays off until `agent vpn up`.',
  },
} as const satisfies KeyTable

export type VpnConfig = ValuesOf<typeof VPN_KEYS>
