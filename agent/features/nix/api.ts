/** The local API for Nix: trusted keys, client configuration, and sharing the store. */
import { z } from 'zod'
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { networkRef, ref } from '../../tools/api/schemas.ts'
import {
  type NixConfView,
  nixConf,
  type ShareRequest,
  type ShareView,
  shareRequest,
  shareView,
  type TrustedKeyView,
  trustedKey,
} from './schemas.ts'

const keyRequest = z.strictObject({ key: ref })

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
