/**
 * Turns a store path into an artifact: its closure manifest, its signatures, and the body of the announcing record.
 * NARs are not copied; NarSource reads them from the store on demand.
 *
 * Locally built and unsigned paths are signed with this agent's cache key. Other keys' signatures are passed on.
 */

import { dirname } from 'node:path'
import {
  type ClosureManifest,
  DESCRIPTION_LENGTH_MAX,
  type Digest,
  encodeManifest,
  encodeSignatures,
  MANIFEST_BYTES_MAX,
  manifestCid,
  NAME_LENGTH_MAX,
  NAME_PATTERN,
  type NixArtifactBody,
  pathPrefix,
  REFERENCES_MAX,
  storePath as storePathSchema,
} from '../../../protocols/artifact/artifact.ts'
import { fromHex } from '../../../protocols/hex.ts'
import { safeParseAs } from '../../../protocols/schema.ts'
import { AgentError } from '../../base/error.ts'
import type { BlobStore } from '../../engine/content/content.ts'
import { architectureOf } from './architecture.ts'
import { type CacheKey, fewSignatures } from './formats/signing.ts'
import type { NixStore, PathInfo } from './store/nix-store.ts'

/** The limit that readers enforce. */
const SIGNATURE_LENGTH_MAX = 256

export type StorePathArtifact = {
  name: string
  body: NixArtifactBody
  manifest: ClosureManifest
  /** The two blobs that were stored and pinned. */
  blobs: { manifest: Digest; signatures: Digest }
}

type Deps = {
  store: Pick<NixStore, 'storePathOf' | 'closure' | 'isInstalled' | 'refusal'>
  key: Pick<CacheKey, 'publicKey' | 'sign'>
  blobs: Pick<BlobStore, 'write'>
  /** The keys whose signatures are kept if a path has too many. */
  trusted?: readonly { name: string }[]
}

type Options = {
  /** The path's own name if not given. */
  name?: string | undefined
  description?: string | undefined
  /** The pin reason, which the caller removes when the artifact is withdrawn. */
  pin: string
  signal: AbortSignal
}

/**
 * Stores and pins the manifest and signatures of the closure of `storePath`.
 * @throws {AgentError} `not-found` for an invalid store path, `usage` for a bad name or description, `limit` if the
 * closure is too large.
 */
export async function publishStorePath(storePath: string, options: Options, deps: Deps): Promise<StorePathArtifact> {
  const infos = closureOf(storePath, deps.store)
  const made = await publishPaths(storePath, infos, options, deps)
  const architecture = await architectureOf([storePath, ...infos.map(({ path }) => path)])
  return architecture === undefined ? made : { ...made, body: { ...made.body, architecture } }
}

/**
 * The same for paths that need not be in the store: `infos` are all of the closure, sorted by path.
 *
 * @throws {AgentError} `usage`, `limit`
 */
export async function publishPaths(
  storePath: string,
  infos: readonly PathInfo[],
  options: Options,
  deps: Omit<Deps, 'store'>,
): Promise<StorePathArtifact> {
  const { name, description } = checkTexts(storePath, options)
  if (!safeParseAs(storePathSchema, storePath).success)
    throw new AgentError('usage', `peers do not accept paths of a Nix store in ${dirname(storePath)}`, {
      next: 'Use a store whose path is plain ASCII, with no directory that starts with a dot or is named like a store path.',
    })
  const manifest = manifestOf(storePath, infos)
  const manifestBytes = encodeManifest(manifest)
  // A name needs a signature on its root even if that is content-addressed, and checking that address is as good as building it.
  const asBuilt = (info: PathInfo) =>
    info.path === storePath && info.ca !== undefined ? { ...info, ultimate: true } : info
  const signatureBytes = encodeSignatures(infos.map((info) => signaturesOf(asBuilt(info), deps.key, deps.trusted)))
  const references = infos.reduce((sum, info) => sum + info.references.length, 0)
  const sizeBytes = Math.max(manifestBytes.byteLength, signatureBytes.byteLength)
  if (sizeBytes > MANIFEST_BYTES_MAX || references > REFERENCES_MAX) {
    throw new AgentError('limit', `the manifest of ${storePath} and its ${infos.length} paths is too large`)
  }
  const write = (bytes: Uint8Array) => deps.blobs.write(undefined, [bytes], options.signal, { pin: options.pin })
  const stored = { manifest: await write(manifestBytes), signatures: await write(signatureBytes) }
  return {
    name,
    body: {
      type: 'nix',
      cid: manifestCid(manifestBytes),
      sizeBytes: infos.reduce((sum, { narSize }) => sum + narSize, 0),
      description,
      root: storePath,
      signatures: manifestCid(signatureBytes),
      signer: deps.key.publicKey.text,
      paths: prefixesOf(infos),
    },
    manifest,
    blobs: { manifest: stored.manifest.digest, signatures: stored.signatures.digest },
  }
}

function checkTexts(storePath: string, options: Options): { name: string; description: string } {
  const own = storePath.slice(storePath.lastIndexOf('/') + 1).slice(33)
  const name = options.name ?? own.replace(/^\.+/, '').slice(0, NAME_LENGTH_MAX)
  if (name.length > NAME_LENGTH_MAX || !NAME_PATTERN.test(name)) {
    throw new AgentError('usage', `${JSON.stringify(name)} is not a valid artifact name`, {
      next: `Choose another with --name: at most ${NAME_LENGTH_MAX} letters, digits and + - . _ ? =, not starting with a dot.`,
    })
  }
  const description = options.description ?? ''
  if (description.length > DESCRIPTION_LENGTH_MAX) {
    throw new AgentError('usage', `the description is longer than ${DESCRIPTION_LENGTH_MAX} characters`)
  }
  return { name, description }
}

function closureOf(storePath: string, store: Deps['store']): PathInfo[] {
  const { refusal } = store
  if (refusal) throw new AgentError('not-allowed', refusal.message, { next: refusal.next })
  if (!store.isInstalled) {
    throw new AgentError('not-found', 'there is no Nix store on this machine', {
      next: 'Install Nix, or publish a folder instead.',
    })
  }
  const infos = store.storePathOf(storePath) === storePath ? store.closure(storePath) : undefined
  if (!infos) {
    throw new AgentError('not-found', `${storePath} is not a valid path of the Nix store`, {
      next: `Build it first: \`nix-store --realise ${storePath}\`.`,
    })
  }
  return infos
}

function manifestOf(root: string, infos: readonly PathInfo[]): ClosureManifest {
  const indices = new Map(infos.map(({ path }, at) => [path, at]))
  const indexOf = (path: string) => indices.get(path) ?? -1
  return {
    v: 1,
    type: 'closure',
    root: indexOf(root),
    paths: infos.map(({ path, narHash, narSize, references, ca }) => ({
      path,
      nar: fromHex(narHash),
      sizeBytes: narSize,
      references: references.map(indexOf).sort((one, other) => one - other),
      ...(ca !== undefined && { ca }),
    })),
  }
}

/**
 * The signatures that peers get. The agent also signs what it merely verified, for the local Nix, which stores that signature. Passing it on would
 * make one build count as two.
 */
export function signaturesOf(info: PathInfo, key: Deps['key'], trusted: Deps['trusted'] = []): string[] {
  // By value, since anyone can give a key the name of ours.
  const own = key.sign(info)
  const theirs = info.signatures.filter((signature) => signature !== own)
  const all = [...(info.ultimate || theirs.length === 0 ? [own] : []), ...theirs]
  return fewSignatures(
    all.filter(({ length }) => length <= SIGNATURE_LENGTH_MAX),
    [key.publicKey, ...trusted],
  )
}

function prefixesOf(infos: readonly PathInfo[]): Uint8Array<ArrayBuffer> {
  // Sorted by path, and so by prefix.
  return Buffer.concat(infos.map(({ path }) => pathPrefix(path.slice(path.lastIndexOf('/') + 1))))
}
