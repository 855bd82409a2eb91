/**
 * Upstream downloads that no client is waiting for. They continue for a while, because clients come back: Nix hangs up on a slow NAR and asks
 * again, and a registry client resumes or reads in ranges. Each download is identified by the controller that cancels it.
 */
import { AgentError } from '../../base/error.ts'

/** Longer than a client's pause between attempts. */
const UNATTENDED_MS_MAX = 30_000
/** Nix has up to 25 connections, and a registry client may leave one download per layer. Above this, the oldest is cancelled. */
const UNATTENDED_MAX = 32

export class UnattendedDownloads {
  /** Oldest first. */
  readonly #timers = new Map<AbortController, NodeJS.Timeout>()

  /** Starts the countdown, when the last client has left. */
  add(download: AbortController): void {
    this.#timers.set(download, setTimeout(() => this.cancel(download), UNATTENDED_MS_MAX).unref())
    const [oldest = download] = this.#timers.keys()
    if (this.#timers.size > UNATTENDED_MAX) this.cancel(oldest)
  }

  /** Stops the countdown, when a client has come or the download has ended. */
  delete(download: AbortController): void {
    clearTimeout(this.#timers.get(download))
    this.#timers.delete(download)
  }

  cancel(download: AbortController): void {
    this.delete(download)
    download.abort(new AgentError('cancelled', 'no client is waiting for it'))
  }
}
