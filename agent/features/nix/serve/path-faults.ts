/**
 * Reasons for withholding a peer's path from the local Nix. They are included in every response, but logged at a
 * limited rate.
 */

import type { NixArtifactBody } from '../../../../protocols/artifact/artifact.ts'
import type { Log } from '../../../base/log.ts'
import { shellWord } from '../../../base/printable.ts'
import { OpenAndClosed } from '../../../engine/content/open-and-closed.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import type { PublishedPath } from '../closures.ts'
import { isSignedBy, parsePublicKey } from '../formats/signing.ts'
import type { Verdict } from '../trust/trust.ts'

/** Minimum interval between reports for one publisher and artifact, however many of its paths are requested. */
const FAULT_MS = 60_000
const FAULTS_MAX = 1_000

/** An artifact whose prefix list matches the requested path. `network` is a hex id. */
export type Candidate = {
  peerId: string
  name: string
  body: Pick<NixArtifactBody, 'cid' | 'root' | 'signatures' | 'signer'>
  network: string
  /** In the open network: 2 for a member, 1 for a publisher that was of use. */
  tier?: number
}

/** The origin of a path's metadata. `about` identifies the artifact or store; `signer` is the peer's claimed key, which may be invalid. */
export type Provider = { peerId: string; network: string; about: string; signer: string }

export function providerOf({ peerId, network, body }: Candidate): Provider {
  return { peerId, network, about: body.cid.toString(), signer: body.signer }
}

/** Why a path that a peer publishes is not handed to the local Nix. */
export type PathFault = {
  peerId: string
  path: string
  code: 'untrusted' | 'forged' | 'malformed'
  /** Human-readable. */
  reason: string
  /** What the user can do, if anything. */
  next: string | undefined
  /** Whether the same offer would be accepted now. */
  isResolved?: () => boolean
}

export type Fault = Omit<PathFault, 'peerId'>

export class PathFaults {
  readonly #onFault: (fault: PathFault) => void
  readonly #now: () => number
  readonly #log: Log
  /** When each fault was last reported. */
  readonly #reportedMs = new OpenAndClosed(() => new Map<string, number>())

  constructor(onFault: (fault: PathFault) => void, now: () => number, log: Log) {
    this.#onFault = onFault
    this.#now = now
    this.#log = log
  }

  /** Whether this offer was refused before. */
  has({ peerId, network, about }: Provider): boolean {
    const reported = this.#reportedMs.of(network)
    return ['untrusted', 'forged', 'malformed'].some((code) => reported.has(`${peerId} ${about} ${code}`))
  }

  /** Appends the fault to `refusals`, and reports it unless it was reported recently. */
  report({ peerId, network, about }: Provider, fault: Fault, refusals: string[]): void {
    refusals.push(`${peerId}: ${fault.path}: ${fault.reason}`)
    const key = `${peerId} ${about} ${fault.code}`
    const reported = this.#reportedMs.of(network)
    const reportedMs = reported.get(key)
    if (reportedMs !== undefined && this.#now() - reportedMs < FAULT_MS) return
    if (reported.size >= FAULTS_MAX) reported.clear()
    reported.set(key, this.#now())
    this.#log.warn({ peerId, ...fault }, 'nix.refused')
    this.#onFault({ peerId, ...fault })
  }
}

export function faultOf(provider: Provider, entry: PublishedPath, verdict: Extract<Verdict, { ok: false }>): Fault {
  const { fault: code, reason } = verdict
  return { path: entry.path, code, reason, next: code === 'untrusted' ? adviceOn(provider, entry) : undefined }
}

/** Trusting the publisher's key only helps if the key is valid and signed the path. */
function adviceOn({ signer, network }: Provider, entry: PublishedPath): string | undefined {
  try {
    const key = parsePublicKey(signer)
    const signed = entry.signatures.some((signature) => isSignedBy(key, entry, signature))
    // A name that needs quoting could also fake the end of the command.
    if (!signed || shellWord(key.text) !== key.text || key.text.startsWith('-')) return undefined
    const caution = network === OPEN_NETWORK_ID ? 'Anyone can publish in the open network, under any key name. ' : ''
    return `${caution}If you trust the builder: \`agent trust add ${key.text}\``
  } catch {
    return undefined
  }
}
