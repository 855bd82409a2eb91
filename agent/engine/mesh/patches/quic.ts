/**
 * The native code of @chainsafe/libp2p-quic, which the package does not export. The package's own transport runs on the
 * event loop, where a peer can block it, so the agent uses only these classes, in a thread (transports/quic-worker.ts).
 *
 * Importing this file fails on platforms without the native code.
 */
import * as napi from '../../../../node_modules/@chainsafe/libp2p-quic/dist/src/napi.js'
import { privateMembers } from '../../../base/private-members.ts'

export const native = napi

export function checkNativeQuic(): void {
  privateMembers<Record<'QuinnConfig' | 'Server' | 'Client', () => unknown>>('@chainsafe/libp2p-quic', napi, {
    QuinnConfig: 'function',
    Server: 'function',
    Client: 'function',
  })
}
