/** The fields of a revocation, and which of them go together. See spec.md, "Revocation". */
import { z } from 'zod'
import { ENDS_MAX } from './labels.ts'
import { bytes32, isLabelValue, labelMap, memberName, timeMs } from './statement.ts'
import { reasonFault } from './words.ts'

/** Statements that one revocation exempts. With them it is no larger than a policy. */
export const KEPT_MAX = 1_024
export const ID_BYTES = 32
/** Names that one statement takes from a key. */
export const ENDED_NAMES_MAX = 16

/** The key's statements that survive its revocation. */
export type Exemptions = {
  readonly issuedAfter?: number | undefined
  readonly delegatedBefore?: number | undefined
  readonly keeps?: Uint8Array | undefined
}

export const revocationFields = z
  .strictObject({
    v: z.literal(1),
    network: bytes32,
    /** The revoked key. */
    key: bytes32,
    /**
     * `member`: its membership and, for the root, its signatures; `issuer`: only its signatures; `labels`: its certified labels;
     * `certificates`: what it gave others, which a delegate adds to `member`; `names`: some of its names.
     */
    scope: z.enum(['member', 'issuer', 'labels', 'certificates', 'names']),
    /** Statements signed up to this time remain valid. */
    issuedAfter: timeMs.optional(),
    /** Statements under a delegation issued at or after this time remain valid. */
    delegatedBefore: timeMs.optional(),
    /** Concatenated ids of statements that remain valid; for `certificates`, also the keys whose renewals do. */
    keeps: z
      .custom<Uint8Array>(
        (ids) => ids instanceof Uint8Array && ids.byteLength % ID_BYTES === 0 && ids.byteLength <= KEPT_MAX * ID_BYTES,
        'not ids',
      )
      .optional(),
    /** The labels that it is given, in place of their other values. */
    labels: labelMap(isLabelValue).optional(),
    /** The other labels that end, each with the value that is spared, if any. If absent, all others end. */
    ends: labelMap((value) => value === null || isLabelValue(value), ENDS_MAX).optional(),
    /** With the scope `labels`: the `issued` of the only delegation that may be attached. */
    delegated: timeMs.optional(),
    /** The names that are no longer the key's. */
    names: z.array(memberName).max(ENDED_NAMES_MAX).optional(),
    /** With the scope `names`: the key's chain under its new name. */
    chain: z.custom<Uint8Array>((bytes) => bytes instanceof Uint8Array, 'not bytes').optional(),
    /** For people; printable. */
    reason: z
      .string()
      .refine((text) => reasonFault(text) === undefined, { error: ({ input }) => reasonFault(input as string) ?? '' })
      .optional(),
    issued: timeMs,
    issuer: bytes32,
  })
  .refine(({ scope, labels }) => (scope === 'labels') === (labels !== undefined), 'labels go with the scope labels')
  .refine(({ scope, ends }) => scope === 'labels' || ends === undefined, 'ends go with the scope labels')
  .refine(({ ends, delegated }) => ends !== undefined || delegated === undefined, 'delegated goes with ends')
  .refine(({ scope, names }) => (scope === 'names') === (names !== undefined), 'names go with the scope names')
  .refine(({ names, chain }) => names !== undefined || chain === undefined, 'a chain goes with names')
  .refine(
    (fields) => (fields.labels ?? fields.names) === undefined || !hasExemptions(fields),
    'exemptions are for what a key signed',
  )
  .refine(
    ({ scope, issuedAfter, delegatedBefore }) =>
      scope !== 'certificates' || (issuedAfter ?? delegatedBefore) === undefined,
    'certificates are kept by id, not by date',
  )

export type RevocationFields = z.infer<typeof revocationFields>

export function hasExemptions({ issuedAfter, delegatedBefore, keeps }: Exemptions): boolean {
  return issuedAfter !== undefined || delegatedBefore !== undefined || keeps !== undefined
}
