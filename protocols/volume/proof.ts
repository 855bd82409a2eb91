/**
 * What a member that only keeps copies is believed about. Only a writer knows which writers and snapshots exist, so it signs each, and a holder
 * passes the signature on. Nothing else in a holder's record says anything about the volume's history. See spec.md.
 */
import { encodeCbor } from '../cbor.ts'
import { type StatementSigner, verifySignature } from '../membership/statement.ts'
import { type Told, withoutLabel } from './history.ts'
import { type Snapshot, type Writer, writerOf } from './volume.ts'

const DOMAIN = Buffer.from('undernet/volume/1\0')

export type Claim = Writer | Snapshot
/** The id of the network, and `NAME.ID`. */
export type Subject = { network: string; key: string }
export type Claims = Pick<Told, 'writers' | 'holds'>

/** What the reader knows about the nodes that sign. */
export type Signers = {
  /** Whether it is a member with `volume:use`. */
  isUser(node: string): boolean
  hasSigned(node: string, claim: Claim): boolean
}

export function proofOf(subject: Subject, claim: Claim, signer: StatementSigner): string {
  return Buffer.from(signer.sign(signedBytes(subject, claim))).toString('base64url')
}

export function isProven(subject: Subject, claim: Claim, publicKey: Uint8Array): boolean {
  const { proof } = claim
  return proof !== undefined && verifySignature(signedBytes(subject, claim), Buffer.from(proof, 'base64url'), publicKey)
}

/** The writers and snapshots that are known to exist: those in the records of users, and those that holders can prove. */
export class Evidence {
  readonly #signers: Signers
  readonly #writers = new Map<string, Writer>()
  readonly #listed = new Map<string, Snapshot>()

  constructor(users: readonly Claims[], holders: readonly Claims[], signers: Signers) {
    this.#signers = signers
    for (const { writers, holds } of users.toReversed()) {
      for (const writer of writers) this.#writers.set(writer.id, writer)
      for (const snapshot of holds) this.#listed.set(snapshot.name, snapshot)
    }
    for (const writer of holders.flatMap(({ writers }) => writers)) {
      if (this.#writers.has(writer.id) || !signers.isUser(writer.node)) continue
      if (signers.hasSigned(writer.node, writer)) this.#writers.set(writer.id, writer)
    }
  }

  /** The part of a holder's record that counts. */
  claims({ writers, holds }: Claims): Claims {
    return {
      writers: writers.filter((one) => this.#writers.get(one.id) === one),
      holds: holds.flatMap((one) => this.snapshot(one) ?? []),
    }
  }

  /**
   * Like `signed`, if the snapshot counts. A writer that is no longer a user can still sign, and it chose its own counts and `from`. So no order tells
   * its earlier snapshots from its later ones, and only those count that a user lists.
   */
  snapshot(claim: Snapshot): Snapshot | undefined {
    const node = this.#writers.get(writerOf(claim.name))?.node
    return node !== undefined && this.#signers.isUser(node) ? this.signed(claim) : this.#listed.get(claim.name)
  }

  /** A snapshot that a holder names, as a user or its writer describes it. */
  signed(claim: Snapshot): Snapshot | undefined {
    const listed = this.#listed.get(claim.name)
    const node = this.#writers.get(writerOf(claim.name))?.node
    if (listed !== undefined || node === undefined) return listed
    if (!this.#signers.hasSigned(node, claim)) return undefined
    // A label can be deleted, so no signature covers it.
    return withoutLabel(claim)
  }
}

function signedBytes({ network, key }: Subject, claim: Claim): Uint8Array {
  const fields =
    'id' in claim ? ['writer', claim.id, claim.epoch, claim.from ?? null] : ['snapshot', claim.name, claim.takenMs]
  return Buffer.concat([DOMAIN, encodeCbor([network, key, ...fields])])
}
