/**
 * Adoption: this node publishes, as its own, the image tags and files that would go or went with another member. It never happens unasked,
 * because a stolen machine may have published anything. The content comes from whichever member still has it, and is verified by its hash.
 */
import { randomUUID } from 'node:crypto'
import { type ArtifactBody, artifactBody } from '../../../protocols/artifact/artifact.ts'
import { safeParseAs } from '../../../protocols/schema.ts'
import { AgentError } from '../../base/error.ts'
import { TEMPORARY_PIN } from '../../engine/content/content.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { Part } from '../../feature.ts'
import type { Catalog } from '../artifacts/catalog.ts'
import { networkToPublish } from '../artifacts/destination.ts'
import { type FetchByRefDeps, fetchByRef } from '../artifacts/fetch.ts'
import type { Registry } from '../oci/registry.ts'
import { adoptionRoutes } from './api.ts'
import type { Adoptable } from './schemas.ts'

type AdoptionDeps = FetchByRefDeps & {
  networks: RunningNetworks
  catalog: Catalog
  content: { blobs: { setPins(reason: string, digests: readonly string[]): void } }
  registry: Pick<Registry, 'tags' | 'adopt'>
  /** Resolves a present or former member. */
  keyOf(member: string, network: string | undefined): { network: ClosedNetwork; key: Uint8Array; name: string | null }
}

type Offer = Adoptable & { adopt: (signal: AbortSignal) => Promise<void> }

export function startAdoption(deps: AdoptionDeps): Part {
  const routes = adoptionRoutes({
    list(member, reference) {
      const { network, key, name } = deps.keyOf(member, reference)
      const peerId = peerIdOf(key)
      const items = offersOf(deps, network, key).map(({ adopt: _, ...item }) => item)
      return { network: network.name, peerId, name, connected: network.memberOf(peerId) !== undefined, items }
    },
    async adopt(member, reference, wanted, signal) {
      const { network, key } = deps.keyOf(member, reference)
      const offer = offersOf(deps, network, key, wanted.name).find(({ type }) => type === wanted.type)
      if (offer?.content !== wanted.content)
        throw new AgentError('taken', `${wanted.name} has changed since it was listed`, { next: 'List it again.' })
      await offer.adopt(signal)
      return wanted
    },
  })
  return { routes }
}

/** All of them, or those with one name. */
function offersOf(deps: AdoptionDeps, network: ClosedNetwork, key: Uint8Array, only?: string): Offer[] {
  if (peerIdOf(key) === network.self) return []
  const { registry, catalog } = deps
  const images = registry.tags
    .of(network)
    .lastMovedBy(key, only)
    .flatMap(({ repository, tag, manifest }): Offer[] => {
      if (manifest === undefined) return []
      const adopt = (signal: AbortSignal) => registry.adopt(network.id, repository, tag, manifest, signal)
      return [{ type: 'image', name: `${repository}:${tag}`, content: manifest.digest, adopt }]
    })
  const files = network.leftArtifacts.by(key, only).flatMap(({ name, body: said }): Offer[] => {
    const body = safeParseAs(artifactBody, said).data
    // A Nix closure is trusted for its signatures, which end with the member.
    if (body === undefined || body.type === 'nix') return []
    const content = body.cid.toString()
    const listed = catalog.artifacts.of(network).meanings(name)
    if (listed.some(({ cid, publisher }) => cid === content && Buffer.compare(publisher, key) !== 0)) return []
    const { version: _version, earlier: _earlier, ...latest } = body
    return [{ type: body.type, name, content, adopt: (signal) => republish(deps, network, name, latest, signal) }]
  })
  return [...images, ...files]
}

async function republish(
  deps: AdoptionDeps,
  network: ClosedNetwork,
  name: string,
  body: ArtifactBody,
  signal: AbortSignal,
): Promise<void> {
  const { networks, catalog, content } = deps
  const ref = body.cid.toString()
  networkToPublish(networks, network.id)
  if (catalog.artifacts.of(network).latestNamed(name) !== undefined)
    throw new AgentError('taken', `this machine publishes other content as ${name}`, {
      next: `To keep both, run \`agent get ${ref}\` and publish that under another name.`,
    })
  const pin = `${TEMPORARY_PIN}${randomUUID()}`
  try {
    const { digests } = await fetchByRef({ ref, network: network.id }, deps, { pin, onProgress: () => {} }, signal)
    catalog.publications.of(network).publish({ name, body, blobs: digests })
  } finally {
    content.blobs.setPins(pin, [])
  }
}
