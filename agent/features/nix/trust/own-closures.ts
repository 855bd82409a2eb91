/**
 * Judges the closures that this node has published. What it took from its own store needs no signature, but a path that was pushed on another's
 * say is trusted only as long as that signer is. The manifest decides, since a later push can give the same path other contents.
 */

import { eachInSlices } from '../../../base/slices.ts'
import { publicationKey } from '../../../engine/content/publication-key.ts'
import type { Closures, PublishedPath } from '../closures.ts'
import { fingerprint } from '../formats/signing.ts'
import type { Candidate } from '../serve/path-faults.ts'
import type { SharedStore } from '../store/shared-store.ts'
import type { HeldSigners } from './held-signers.ts'

type Deps = {
  closures: Pick<Closures, 'load'>
  heldSigners: Pick<HeldSigners, 'judge'>
  nixStore: Pick<SharedStore, 'store' | 'held' | 'published'>
}

/** Why the closure is no longer trusted, if it is not. @throws as `Closures.load` */
export async function ownRefusal(own: Candidate, deps: Deps, signal: AbortSignal): Promise<string | undefined> {
  const closure = await deps.closures.load({ ...own, tier: 2, sources: () => [] }, signal)
  let refusal: string | undefined
  const judge = (entry: PublishedPath) => {
    refusal ??= refusalOf(entry, own, deps)
  }
  await eachInSlices(closure.paths(), judge, signal)
  return refusal
}

function refusalOf(entry: PublishedPath, { network, name }: Candidate, { heldSigners, nixStore }: Deps) {
  if (nixStore.published.keysOf(entry.narHash).includes(publicationKey(network, name))) return undefined
  const pushed = nixStore.held.pushed(entry.path)
  if (pushed === undefined && nixStore.store.info(entry.path)?.narHash === entry.narHash) return undefined
  // The row may have this agent's signature, which peers do not get.
  const verdict = heldSigners.judge(pushed && fingerprint(pushed) === fingerprint(entry) ? pushed : entry, network)
  return verdict.ok ? undefined : `${entry.path}: ${verdict.reason}`
}
