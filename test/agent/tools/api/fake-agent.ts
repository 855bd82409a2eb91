/**
 * Canned answers for tests that span several features; each method can be replaced. A new feature needs no entry here: its tests
 * pass its own routes to serveRoutes (serve.ts).
 */

import { createHash } from 'node:crypto'
import { AgentError } from '../../../../agent/base/error.ts'
import { type ArtifactApi, artifactRoutes } from '../../../../agent/features/artifacts/api.ts'
import type { ArtifactDetail, ArtifactView } from '../../../../agent/features/artifacts/schemas.ts'
import { backupRoutes } from '../../../../agent/features/backup/api.ts'
import { configRoutes } from '../../../../agent/features/daemon/api.ts'
import type { ConfigView } from '../../../../agent/features/daemon/schemas.ts'
import { doctorRoutes } from '../../../../agent/features/doctor/api.ts'
import { metricsRoutes } from '../../../../agent/features/metrics/api.ts'
import { netcheckRoutes } from '../../../../agent/features/netcheck/api.ts'
import { memberRoutes } from '../../../../agent/features/network-admin/api.ts'
import { auditRoutes } from '../../../../agent/features/network-admin/audit/api.ts'
import { policyRoutes } from '../../../../agent/features/network-admin/policy/api.ts'
import { revocationRoutes } from '../../../../agent/features/network-admin/revocation/api.ts'
import { type NixApi, nixRoutes } from '../../../../agent/features/nix/api.ts'
import { nixConf } from '../../../../agent/features/nix/client-conf.ts'
import { type ImageApi, imageRoutes } from '../../../../agent/features/oci/api.ts'
import { type PeerApi, peerRoutes } from '../../../../agent/features/peers/api.ts'
import type { PeerView } from '../../../../agent/features/peers/schemas.ts'
import { type ServiceApi, serviceRoutes } from '../../../../agent/features/services/api.ts'
import { nameRoutes } from '../../../../agent/features/services/names/api.ts'
import type { NamesApi } from '../../../../agent/features/services/names/schemas.ts'
import { statusRoutes } from '../../../../agent/features/status/api.ts'
import type { Status } from '../../../../agent/features/status/schemas.ts'
import { type StorageApi, storageRoutes } from '../../../../agent/features/storage/api.ts'
import type { BlobReader } from '../../../../agent/tools/api/blob-reader.ts'
import type { Awaitable, Route } from '../../../../agent/tools/api/route.ts'
import { fakeImages } from './fake-images.ts'
import { type FakeMembership, fakeMembership, grouped } from './fake-membership.ts'
import { fakeNames } from './fake-names.ts'
import { fakeNetcheck } from './fake-netcheck.ts'
import { fakeServices } from './fake-services.ts'
import { fakeShare, type ShareApi } from './fake-share.ts'
import { fakeStorage } from './fake-storage.ts'
import { fakeUpkeep } from './fake-upkeep.ts'
import { serveRoutes } from './serve.ts'

const PEER_ID = '12D3KooWEZXjE41uU4EL2gpkAQeDXYok6wghN7wwNVPF5bwkaNfS'
export const OTHER_PEER_ID = '12D3KooWJbJFaZ1dwpuu9tQY3ELCKCpWMJc1dSRVbcMwhiLiFq7q'

export const peer: PeerView = {
  peerId: OTHER_PEER_ID,
  name: 'pear',
  address: `/ip4/192.0.2.7/tcp/7477/p2p/${OTHER_PEER_ID}`,
  path: 'direct',
  relay: null,
  direction: 'out',
  rttMs: 1.25,
  connectedSeconds: 3_700,
  networks: ['open'],
}

export const artifact: ArtifactView = {
  cid: 'bafkreigh2akiscaildcqabsyg3dfr6chu3fgpregiymsck7e7aqa4s52zy',
  network: 'open',
  name: 'hello',
  type: 'file',
  description: 'says hello',
  sizeBytes: 5_000_000,
  publisher: { peerId: OTHER_PEER_ID, name: 'pear' },
  own: false,
  issued: '2026-01-01T00:00:00.000Z',
  expires: '2026-01-31T00:00:00.000Z',
}

export const status: Status = {
  version: '0.1.0',
  peerId: PEER_ID,
  name: 'apple',
  uptimeSeconds: 11_530,
  listen: ['/ip4/192.0.2.1/tcp/7477'],
  http: 'http://127.0.0.1:7478',
  networks: [{ id: 'ab'.repeat(32), name: 'open', kind: 'open', nodes: 2 }],
  peers: [peer],
  artifacts: { own: 1, known: 3 },
  content: {
    pathsShared: 51,
    blobs: 7,
    bytes: 1_300_000_000,
    quotaBytes: 20 * 2 ** 30,
    hits: 51,
    misses: 3,
    fetchedBytes: 400_000,
    servedBytes: 0,
    lanes: { port: 7_476, fetchedBytes: 300_000, servedBytes: 0 },
  },
  services: [],
  instances: [],
  health: 'healthy',
  warnings: [],
  notices: [],
}

export function digestOf(bytes: Uint8Array | string): string {
  return createHash('sha256').update(bytes).digest('hex')
}

export function blobOf(bytes: Buffer): BlobReader {
  return {
    sizeBytes: bytes.byteLength,
    async *read(offset, length) {
      yield bytes.subarray(offset, offset + length)
    },
  }
}

export type AgentApi = PeerApi &
  ArtifactApi &
  Omit<NixApi, keyof ShareApi> & {
    status(): Awaitable<Status>
    config(): ConfigView
    membership: FakeMembership
    storage: StorageApi
    sharing: ShareApi
    routing: ServiceApi
    names: NamesApi
    netcheck: ReturnType<typeof fakeNetcheck>
    images: ImageApi
    upkeep: typeof fakeUpkeep
  }

export function fakeAgent(replaced: Partial<AgentApi> = {}): AgentApi {
  const detail: ArtifactDetail = {
    ...artifact,
    holders: [{ peerId: OTHER_PEER_ID, name: 'pear', connected: true, own: false, publishes: true, copy: 'complete' }],
  }
  return {
    membership: fakeMembership(),
    storage: fakeStorage(),
    sharing: fakeShare(),
    routing: fakeServices(),
    names: fakeNames,
    netcheck: fakeNetcheck(),
    images: fakeImages(),
    status: () => status,
    peers: () => [peer],
    ping: async () => ({ peerId: OTHER_PEER_ID, name: 'pear', address: peer.address, path: 'direct', rttMs: 0.4 }),
    publishStorePath: async ({ storePath }) => ({
      artifact: { ...artifact, type: 'nix', root: storePath, pathCount: 51, own: true },
      announcedTo: 1,
    }),
    publishUpload: async ({ name, type }, bytes) => {
      let sizeBytes = 0
      for await (const chunk of bytes) sizeBytes += chunk.byteLength
      return { artifact: { ...artifact, name, type, sizeBytes, own: true }, announcedTo: 0 }
    },
    unpublish: () => artifact,
    search: () => ({ artifacts: [artifact], truncated: false, images: [], imagesTruncated: false }),
    artifact: () => detail,
    history: () => ({ versions: [artifact] }),
    resolve: async () => artifact,
    fetch: async () => ({ artifact, parts: [] }),
    blob: async () => undefined,
    trustedKeys: () => [{ name: 'apple-1', key: 'apple-1:a2V5', origin: 'own' }],
    trust: (key) => ({ name: key.split(':')[0] ?? '', key, origin: 'added' }),
    distrust: (key) => ({ name: key, key: `${key}:a2V5`, origin: 'added' }),
    nixConf: () => nixConf('http://127.0.0.1:7478/nix', `apple-1:${'A'.repeat(43)}=`),
    config: () => ({ file: null, entries: [{ key: 'name', value: 'apple', origin: 'flag', source: '--name' }] }),
    upkeep: fakeUpkeep,
    ...replaced,
  }
}

export const notFound = new AgentError('not-found', 'nothing is called nope', { next: 'See `agent search`.' })

export function fakeRoutes(replaced: Partial<AgentApi> = {}): Route[] {
  const api = fakeAgent(replaced)
  const { upkeep } = api
  return [
    ...statusRoutes(() => api.status()),
    ...peerRoutes(api),
    ...artifactRoutes(api),
    ...nixRoutes({ ...api, ...api.sharing }),
    ...configRoutes(
      () => api.config(),
      () => ({ reloaded: [], restart: [] }),
    ),
    ...doctorRoutes((signal) => upkeep.doctor(signal)),
    ...metricsRoutes(() => upkeep.metrics()),
    ...backupRoutes(() => upkeep.backup()),
    ...storageRoutes(api.storage),
    ...serviceRoutes(api.routing),
    ...nameRoutes(api.names),
    ...netcheckRoutes((signal) => api.netcheck.check(signal)),
    ...imageRoutes(api.images),
    ...memberRoutes(grouped(api.membership)),
    ...revocationRoutes(api.membership),
    ...policyRoutes(api.membership),
    ...auditRoutes(api.membership, { read: api.membership.audit }),
  ]
}

export function serve(replaced: Partial<AgentApi> = {}) {
  return serveRoutes(fakeRoutes(replaced))
}
