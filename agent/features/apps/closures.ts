/**
 * Nix closures as one network has them. An app names an environment by its store path and the CID of a published closure, which fixes every
 * byte. So the asking node decides whose builds to trust, and the running node checks only hashes.
 */
import { CID } from 'multiformats/cid'
import { blobOf, type ClosurePath, MANIFEST_BYTES_MAX, type Manifest } from '../../../protocols/artifact/artifact.ts'
import type { Environment } from '../../../protocols/run/app.ts'
import { AgentError } from '../../base/error.ts'
import { publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { Artifact } from '../artifacts/artifacts.ts'
import { cidIn } from '../artifacts/fetch.ts'
import { readManifest } from '../artifacts/stored-manifests.ts'
import { hashPartOf } from '../nix/closures.ts'
import type { Nix } from '../nix/feature.ts'
import type { NetworkContent } from './network-content.ts'

export const STORE = '/nix/store'
const STORE_PATH = /^\/nix\/store\/[0-9a-z]{32}-[^/]+$/
/** Closures tried for one store path. */
const CANDIDATES_MAX = 8

export class AppClosures {
  readonly #content: NetworkContent
  readonly #nix: Pick<Nix, 'vouch'>

  constructor(content: NetworkContent, nix: Pick<Nix, 'vouch'>) {
    this.#content = content
    this.#nix = nix
  }

  /** What a person means by the name or CID of a published build, or by a store path within one. @throws {AgentError} */
  async pin(text: string, signal: AbortSignal): Promise<Environment> {
    if (text.startsWith('/')) return await this.#pinPath(text, signal)
    const { network, artifacts } = this.#content
    const { peerId, name, body } = this.#named(text)
    const cid = cidIn(text)
    // Any member can list a CID with another type or root, so the manifest decides.
    const manifest = cid && blobOf(cid).isManifest ? await this.#manifestOf(cid, text, signal) : undefined
    const root = manifest?.type === 'closure' ? manifest.paths[manifest.root]?.path : undefined
    const path = cid === undefined && body.type === 'nix' ? body.root : root
    if (path === undefined)
      throw new AgentError('usage', `${text} is published as "${body.type}", not as a Nix build`, {
        next: '`agent search nix` lists the builds.',
      })
    if (cid === undefined && body.type === 'nix')
      await this.#nix.vouch({ peerId, name, body, network: artifacts.network }, signal)
    if (STORE_PATH.test(path)) return { path, closure: body.cid.toString() }
    throw new AgentError('usage', `${text} in ${network.name} was built for a store other than ${STORE}`)
  }

  /** The paths that an environment needs, which may be fewer than its closure has. @throws {AgentError} */
  async pathsOf({ path, closure }: Environment, signal: AbortSignal): Promise<ClosurePath[]> {
    const manifest = await this.#manifestOf(CID.parse(closure), path, signal)
    const all = manifest.type === 'closure' && STORE_PATH.test(path) ? manifest.paths : []
    const needed = new Set(all.filter((one) => one.path === path))
    if (needed.size === 0) throw new AgentError('not-found', `${closure} is not a closure with ${path}`)
    for (const { references } of needed) for (const at of references) needed.add(all[at] as ClosurePath)
    return [...needed]
  }

  /** Undefined unless all who publish the closure and name an architecture agree. */
  architectureOf({ closure }: Environment): string | undefined {
    const { artifacts } = this.#content
    const bodies = artifacts.meanings(closure).map((one) => artifacts.open(one)?.body)
    const said = new Set(bodies.flatMap((body) => (body?.type === 'nix' && body.architecture) || []))
    return said.size === 1 ? [...said][0] : undefined
  }

  async #manifestOf(cid: CID, what: string, signal: AbortSignal): Promise<Manifest> {
    const { digest } = blobOf(cid)
    using held = this.#content.hold()
    await held.fetch({ digest, sizeBytesMax: MANIFEST_BYTES_MAX }, { cid, what }, signal)
    return await readManifest(held, digest, signal)
  }

  #named(text: string): Artifact {
    const { network, artifacts } = this.#content
    if (artifacts.meanings(text).length > 0) return artifacts.resolve(text)
    throw new AgentError('not-found', `nobody in ${network.name} publishes a Nix build called ${text}`, {
      next: `\`agent search nix\` lists the builds. To add one, run \`agent build 'nixpkgs#hello' --name hello\` on a machine with Nix.`,
    })
  }

  async #pinPath(path: string, signal: AbortSignal): Promise<Environment> {
    const { network, artifacts } = this.#content
    let failure: unknown
    // The same request should give the same app, whichever record came first.
    const all = artifacts
      .candidates(hashPartOf(path))
      .map((one) => ({ ...one, isOwn: one.peerId === network.self, closure: one.body.cid.toString() }))
      .map((one) => ({ ...one, rank: `${Number(one.body.root !== path)}${Number(!one.isOwn)}${one.closure}` }))
      .sort((a, b) => (a.rank < b.rank ? -1 : 1))
    // A publisher chooses its CIDs, so publishers take turns. In each, those whose builds are trusted go first.
    const candidates = [...Map.groupBy(all, ({ peerId }) => peerId)]
      .flatMap(([peerId, own]) => {
        const key = publisherOf(peerId)
        const maySign = key !== undefined && network instanceof ClosedNetwork && network.allows(key, 'content:sign')
        const isTrusted = maySign || peerId === network.self
        return own.map((one, turn) => ({ ...one, turn, isTrusted }))
      })
      .sort((a, b) => a.turn - b.turn || Number(b.isTrusted) - Number(a.isTrusted))
    for (const { closure, ...candidate } of candidates.slice(0, CANDIDATES_MAX)) {
      try {
        await this.#nix.vouch(candidate, signal, { byHash: true })
        await this.pathsOf({ path, closure }, signal)
        return { path, closure }
      } catch (error) {
        signal.throwIfAborted()
        failure ??= error
      }
    }
    throw (
      failure ??
      new AgentError('not-found', `nobody in ${network.name} publishes ${path}`, {
        next: `Run \`agent publish ${path} --network ${network.name}\` on a machine that has it.`,
      })
    )
  }
}
