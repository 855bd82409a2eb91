/** The callers that share one fetch (fetch-job.ts): whom they trust, whether they have paused, and what they are told. */
import type { FetchOptions, Sources } from '../content.ts'
import type { BlobDownload, Download } from '../downloads.ts'

type Waiter = {
  onProgress: FetchOptions['onProgress']
  onPrivate: FetchOptions['onPrivate']
  isTrusted: Sources['isTrusted']
  blob: BlobDownload | undefined
  hasRights: boolean
}

export class Waiters extends Set<Waiter> {
  get areAllPaused(): boolean {
    return this.values().every(({ blob }) => blob?.isPaused)
  }

  get haveRights(): boolean {
    return this.values().some(({ hasRights }) => hasRights)
  }

  /** Whether any of them does. */
  trust(peerId: string): boolean {
    return this.values().some(({ isTrusted }) => isTrusted?.(peerId))
  }

  tellReceived(peerId: string, bytes: number): void {
    // One download may wait twice: Nix asks for a blob that is being prefetched.
    let counted: Download | undefined
    for (const { blob } of this) {
      if (blob === undefined || blob.download === counted) continue
      counted = blob.download
      counted.received(peerId, bytes)
    }
  }

  tellProgress(doneBytes: number, sizeBytes: number): void {
    for (const { onProgress } of this) onProgress?.(doneBytes, sizeBytes)
  }

  tellPrivate(peerId: string): void {
    for (const { onPrivate } of this) onPrivate?.(peerId)
  }
}
