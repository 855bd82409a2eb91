/** The local API for Nix: trusted keys, client configuration, and sharing the store. */
import { z } from 'zod'
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { count, networkRef, ref } from '../../tools/api/schemas.ts'
import { shareMode } from '../network-admin/api.ts'

const keyRequest = z.strictObject({ key: ref })
const trustedKey = z.object({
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

const nixConf = z.object({
  /** The binary cache on loopback. */
  url: z.string(),
  publicKey: z.string(),
  /** Lines to add to nix.conf. */
  lines: z.array(z.string()),
})
export type NixConfView = z.infer<typeof nixConf>

const shareRequest = z.strictObject({ network: networkRef, share: shareMode })
export type ShareRequest = z.infer<typeof shareRequest>
export type ShareMode = ShareRequest['share']

const shareView = z.object({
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

export type NixApi = {
  trustedKeys(): Awaitable<TrustedKeyView[]>
  trust(key: string): Awaitable<TrustedKeyView>
  distrust(keyOrName: string): Awaitable<TrustedKeyView>
  nixConf(): Awaitable<NixConfView>
  share(network: string): ShareView
  /** Takes effect before it returns. */
  setShare(request: ShareRequest): ShareView
}

export function nixRoutes(api: NixApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'trust',
      remote: 'read',
      summary: 'List the keys trusted to sign store paths',
      reply: z.object({ keys: z.array(trustedKey) }),
      handle: async () => ({ keys: await api.trustedKeys() }),
    }),
    route({
      method: 'POST',
      path: 'trust',
      summary: 'Trust a key',
      input: keyRequest,
      reply: trustedKey,
      handle: ({ input }) => api.trust(input.key),
    }),
    route({
      method: 'DELETE',
      path: 'trust',
      summary: 'Stop trusting a key, given in full or by name',
      input: keyRequest,
      reply: trustedKey,
      handle: ({ input }) => api.distrust(input.key),
    }),
    route({
      method: 'GET',
      path: 'nix-conf',
      summary: 'Show the nix.conf settings for using this agent',
      reply: nixConf,
      handle: () => api.nixConf(),
    }),
    route({
      method: 'GET',
      path: 'networks/:network/share',
      summary: 'Show what this node shares in a network, open or closed',
      input: z.strictObject({ network: networkRef }),
      reply: shareView,
      handle: ({ input }) => api.share(input.network),
    }),
    route({
      method: 'PUT',
      path: 'networks/:network/share',
      summary: 'Share either published artifacts only or the whole Nix store',
      input: shareRequest,
      reply: shareView,
      handle: ({ input }) => api.setShare(input),
    }),
  ]
}
