/** OCI images: the registry on loopback, tags in each network, and `agent image`. */

import { gauge, type MetricTable, meter } from '../../base/metric.ts'
import type { Context } from '../../engine/context.ts'
import type { Host } from '../../engine/mesh/host.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { WITHDRAWN_MAX } from '../../engine/networks/network.ts'
import { sharingChecks } from '../../engine/networks/upstream-sharing.ts'
import type { Part } from '../../feature.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import { imageRoutes } from './api.ts'
import { Images } from './images.ts'
import type { OciConfig } from './keys.ts'
import { Registry, type RegistryDeps } from './registry.ts'
import { Passes } from './serve/passes.ts'
import { registerOciRoutes } from './serve/routes.ts'
import { ImageTags } from './tags/image-tags.ts'
import { readKeys, Signatures } from './trust/signatures.ts'
import { requireSignedTags, SignedImages } from './trust/signed-tags.ts'
import { hiddenNetworkWarning, registryWarnings } from './warnings.ts'

export const METRICS: MetricTable<Registry> = {
  undernet_oci_uploads: gauge('Blob pushes in progress.', [], ({ uploads }) => uploads.stats.open),
  undernet_oci_upload_bytes: gauge('Bytes received of pushes in progress.', [], ({ uploads }) => uploads.stats.bytes),
}

export function startOci(
  context: Context<OciConfig & DaemonConfig>,
  deps: Omit<RegistryDeps, 'holders'> & { host: Host; loopback: Loopback },
) {
  const { config, log } = context
  const { host, networks, content, loopback } = deps
  const { holders } = content
  const registry = new Registry(context, { ...deps, holders })
  const { uploads, places, tags } = registry
  const signatures = new Signatures(readKeys(config.imageKeys), registry.repositories, log)
  const enforced = config.imageKeys.length > 0 ? config.signedImages : []
  const signed = new SignedImages(registry.repositories, signatures, enforced, registry)
  const repositories = requireSignedTags(registry.repositories, signed)
  const passes = new Passes()
  content.register({
    verbs: (...asked) => registry.grants.verbsFor(...asked),
    guardFile: (...asked) => registry.grants.guardFile(...asked),
  })
  const images = new Images({
    registry,
    holders,
    signatures,
    networks,
    nameOf: (peerId, network) => networks.nameOf(peerId, network) ?? (peerId === host.peerId ? config.name : null),
    self: host.peerId,
    loopback,
  })
  const catalog = (last: string) => registry.catalog(last)
  const part: Part<OciConfig> = {
    routes: imageRoutes(images),
    http: (app) =>
      registerOciRoutes(app, {
        repositories,
        uploads,
        places,
        catalog,
        lapseOf: (name, tag) => images.lapseOf(name, tag),
        passes,
        caughtUp: (signal) => networks.caughtUp(signal),
        refusal: loopback.refusal,
        log,
      }),
    metrics: meter(METRICS, registry),
    warnings: () => [
      ...registryWarnings(registry.registries()),
      ...registry.auth.warnings(),
      ...networks.closed().flatMap(({ name }) => (registry.isHidden(name) ? hiddenNetworkWarning(name) : [])),
    ],
    checks() {
      const mirrors = registry.registries().map(({ prefix, network }) => ({ name: prefix, network }))
      return sharingChecks('registries', mirrors, networks)
    },
    index(network, stack) {
      const { db, records, names } = network
      const policy = network instanceof ClosedNetwork && {
        mayPush: (publisher: Uint8Array, repository: string) => network.allows(publisher, `image:push ${repository}`),
        isMember: (publisher: Uint8Array) => network.members.isMember(publisher),
      }
      const view = stack.use(new ImageTags({ db, records, nodes: names, ...policy }))
      tags.set(network, view)
      if (!(network instanceof ClosedNetwork)) return
      for (const source of [network.membership, network.members]) stack.defer(source.onChange(() => view.noteGrants()))
      stack.defer(network.membership.onChange(() => view.noteMoves()))
    },
    join: (network, stack) => registry.join(network, stack),
    withdraw: (network) => tags.of(network).withdrawAll(WITHDRAWN_MAX),
    forget(id) {
      for (const store of [uploads, registry.local, registry.parts]) store.forgetSpace(id)
    },
    open: () => registry.resume(),
    configure: (next) => registry.configure(next),
  }
  return { registry, repositories, passes, signed, images, part }
}
