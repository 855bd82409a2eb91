/** The export format for a root key: JSON with the key in PEM format and everything else needed to rejoin the network. sealed-root.ts encrypts it. */

import type { KeyObject } from 'node:crypto'
import { z } from 'zod'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import { memberName } from '../../../../protocols/membership/statement.ts'
import { parseAs } from '../../../../protocols/schema.ts'
import { AgentError } from '../../../base/error.ts'
import { formatKey, parseKey } from './key-file.ts'

const payload = z.strictObject({
  v: z.literal(1),
  network: z.string().regex(/^[0-9a-f]{64}$/),
  name: memberName,
  /** The network's secret, in hexadecimal. */
  secret: z.string().regex(/^[0-9a-f]{64}$/),
  rootKey: z.string().max(1_024),
})

export type ExportedRoot = {
  /** The network's id. */
  readonly id: string
  readonly name: string
  readonly secret: Uint8Array
  readonly rootKey: KeyObject
}

export function formatRoot({ id, name, secret, rootKey }: ExportedRoot): string {
  return JSON.stringify({
    v: 1,
    network: id,
    name,
    secret: hexOf(secret),
    rootKey: formatKey(rootKey),
  } satisfies z.infer<typeof payload>)
}

/** @throws {AgentError} `corrupt` */
export function parseRoot(text: string): ExportedRoot {
  try {
    const { network, name, secret, rootKey } = parseAs(payload, JSON.parse(text))
    return { id: network, name, secret: Uint8Array.from(fromHex(secret)), rootKey: parseKey(rootKey) }
  } catch {
    // Omit the cause, which might quote the secret payload.
    throw new AgentError('corrupt', 'the file was decrypted but contains no root key', {
      next: 'Use the file written by `agent network export-root`.',
    })
  }
}
