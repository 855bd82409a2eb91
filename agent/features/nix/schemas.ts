/** Requests and replies of the local API for Nix. */
import { z } from 'zod'
import { count, networkRef } from '../../tools/api/schemas.ts'

export const trustedKey = z.object({
  /** The part of the key before the colon. */
  name: z.string(),
  /** `name:base64`, as in trusted-public-keys in nix.conf. */
  key: z.string(),
  /** `own` is this agent's cache key. */
  origin: z.enum(['own', 'config', 'added', 'member']),
  /** For the origin `member`: `NAME.NETWORK`. */
  member: z.string().exactOptional(),
})
export type TrustedKeyView = z.infer<typeof trustedKey>

export const nixConf = z.object({
  /** The binary cache on loopback. */
  url: z.string(),
  publicKey: z.string(),
  /** Lines to add to nix.conf. */
  lines: z.array(z.string()),
})
export type NixConfView = z.infer<typeof nixConf>

/** `published`: only what was published in the network. `store`: the whole Nix store, except for private paths. */
export const shareMode = z.enum(['published', 'store'])
export const shareRequest = z.strictObject({ network: networkRef, share: shareMode })
export type ShareRequest = z.infer<typeof shareRequest>
export type ShareMode = ShareRequest['share']

export const shareView = z.object({
  network: z.string(),
  /** The network's id. */
  id: z.string(),
  share: shareMode,
  /** In `store` mode, the number of shared paths; null until the store has been read. */
  paths: count.nullable(),
  /** Whether Nix is installed on this machine. */
  hasStore: z.boolean().exactOptional(),
  /** Why other nodes cannot see what this node shares, and how to fix that. */
  unseen: z.object({ why: z.string(), next: z.string() }).exactOptional(),
})
export type ShareView = z.infer<typeof shareView>
