/** Warnings and checks about the Nix store, the binary cache and its upstreams. */

import { OpenAndClosed, type Side } from '../../engine/content/open-and-closed.ts'
import type { Check, Warning } from '../../tools/api/schemas.ts'
import { count } from '../../tools/cli/measures.ts'
import { RecentWarnings } from '../../tools/health/recent-warnings.ts'
import { visibleDaemonPlaces } from './daemon-sockets.ts'
import type { StoreRefusal } from './store/store-owner.ts'
import type { Upstreams } from './upstream/upstreams.ts'

/** Paths listed in one warning. */
const PATHS_SHOWN_MAX = 3

/** Pushed store paths that could not be published. */
export function pushWarnings(failures: readonly { network: string; paths: number; reason: string }[]): Warning[] {
  return failures.map(({ network, paths, reason }) => ({
    code: 'push.publish-failed',
    message: `${count(paths, 'pushed store path')} could not be published in "${network}": ${reason}`,
    next: 'The agent retries automatically.',
  }))
}

export function untrustedPushWarning(path: string, network: string, reason: string): Warning {
  return {
    code: 'push.untrusted',
    message: `other machines in "${network}" may refuse ${path}: ${reason}`,
    next: 'Build it on this machine and push it again with `--refresh`. If it comes from a binary cache that you trust, add that cache’s key to `trusted_keys` on every machine instead.',
  }
}

type ShareCondition = { isOpen: boolean; isSharing: boolean; hasStore: boolean; failure: string | undefined }

/** Warnings about sharing the whole Nix store. */
export function shareWarnings({ isOpen, isSharing, hasStore, failure }: ShareCondition): Warning[] {
  const open: Warning = {
    code: 'share.open',
    message: "anyone can read this machine's Nix store: it is shared in the open network",
    next: 'If that is not intended, run `agent network share open published`.',
  }
  const noStore: Warning = {
    code: 'share.no-store',
    message: 'sharing the Nix store is enabled, but this machine has no Nix store',
    next: 'Install Nix, or run `agent network share NETWORK published`.',
  }
  const unsaid: Warning = {
    code: 'share.announce-failed',
    message: `some paths of the Nix store could not be announced to peers: ${failure}`,
    next: 'The agent retries automatically.',
  }
  return [
    ...(isOpen ? [open] : []),
    ...(isSharing && !hasStore ? [noStore] : []),
    ...(failure === undefined || failure === '' ? [] : [unsaid]),
  ]
}

/** Published store paths that Nix has deleted. */
export function missingPathWarnings(missingPaths: ReadonlySet<string>): Warning[] {
  if (missingPaths.size === 0) return []
  const shown = [...missingPaths].slice(0, PATHS_SHOWN_MAX).join(', ')
  return [
    {
      code: 'nix.path-gone',
      message: `${count(missingPaths.size, 'published store path is', 'published store paths are')} no longer in the Nix store: ${shown}${missingPaths.size > PATHS_SHOWN_MAX ? ', …' : ''}`,
      next: 'Build them again, or unpublish the artifact; a GC root (`nix-store --add-root`) keeps a path.',
    },
  ]
}

/** Quotes nothing from a narinfo: without a trusted signature, anyone may have written it. */
export function upstreamWarnings(upstreams: Pick<Upstreams, 'unavailable' | 'untrusted'>): Warning[] {
  const untrusted = upstreams.untrusted().map((host) => ({
    code: 'upstream.untrusted',
    message: `the cache at ${host} has a path that Nix asked for, but too few trusted keys have signed it`,
    next: 'If you trust that cache, get its public key from its owner, and run `agent trust add KEY`.',
  }))
  const unavailable = upstreams.unavailable().map(({ host, reason }) => ({
    code: 'upstream.unavailable',
    message: `the cache at ${host} is unavailable: ${reason}`,
    next: 'The agent retries automatically. Remove the cache from `upstreams` if it no longer exists.',
  }))
  return [...unavailable, ...untrusted]
}

/** Published paths that no peer delivered. Nix itself only reports that the file does not exist. Strangers' paths do not displace members'. */
export class FetchWarnings {
  readonly #recent = new OpenAndClosed(() => new RecentWarnings())

  add(path: string, side: Side, reason: string, isResolved?: () => boolean): void {
    this.#recent[side].set(path, fetchWarning(path, reason), isResolved)
  }

  clear(path: string): void {
    for (const recent of this.#recent.both) recent.set(path, undefined)
  }

  list(): Warning[] {
    return this.#recent.both.flatMap((recent) => recent.list())
  }
}

function fetchWarning(path: string, reason: string): Warning {
  return {
    code: 'nix.fetch-failed',
    message: `Nix asked for ${path}, which could not be fetched: ${reason}`,
    next: 'Run the Nix command again when a peer or an upstream cache can deliver it; `agent peers` shows who is connected.',
  }
}

export function storeCheck(isInstalled: boolean, refusal?: StoreRefusal): Check {
  if (refusal) return { id: 'nix.store-ignored', name: 'nix', state: 'optional', ...refusal }
  const found = isInstalled
    ? { id: 'nix', message: 'the Nix store is readable' }
    : { id: 'nix.none', message: 'no Nix store on this machine; files and folders work' }
  return { name: 'nix', state: 'ok', ...found }
}

/** For the service, whose sandbox hides only the usual directory, and only if that exists at the start. */
export function daemonWarnings(usual: string): Warning[] {
  return visibleDaemonPlaces(usual).map((directory) => ({
    code: 'nix.daemon-visible',
    message: `the service’s sandbox does not hide nix-daemon at ${directory}, so a break-in could lead to root`,
    next: `Run \`sudo ${directory === usual ? 'systemctl restart undernet' : 'agent install --refresh'}\`. If that does not help, make sure that only root can change the directories above it. Then run \`sudo systemctl edit undernet\`, add \`InaccessiblePaths=-${directory}\` under [Service], and restart the service.`,
  }))
}
