/**
 * What a record costs this node, in bytes of disk or memory. A publisher chooses the shape of its records, and some shapes take many times
 * their size, so the limits of the whole store count this instead (bounds.ts). It is estimated without decoding the record.
 */
import { countValues } from '../../../protocols/cbor.ts'
import { LISTING_KINDS, SIGNATURE_BYTES } from '../../../protocols/records/record.ts'

/** A row and its entries in SQLite's indexes. */
export const ROW_COST = 1_024
/** Listings are indexed for search. Text of short, distinct words then takes six times its size. */
const LISTING_FACTOR = 6
/** Other records are decoded at each start, and kept in memory. A value takes up to 2 µs and about this much, even if it is one byte. */
const VALUE_COST = 64
/** The map around the body, its nine keys, and the eight other fields. */
const ENVELOPE_VALUES = 18

export function costOf({ kind, bytes }: { kind: string; bytes: Uint8Array }): number {
  if (LISTING_KINDS.includes(kind)) return ROW_COST + LISTING_FACTOR * bytes.byteLength
  const values = countValues(bytes.subarray(SIGNATURE_BYTES)) - ENVELOPE_VALUES
  return ROW_COST + bytes.byteLength + VALUE_COST * values
}
