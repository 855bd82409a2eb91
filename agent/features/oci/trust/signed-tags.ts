/**
 * Enforces `image_keys`: in the repositories of `signed_images`, a tag resolves only to a manifest that one of the keys
 * has signed. Requests by digest are not checked. The client has then chosen the content itself, and that is how it
 * reads the platforms of a signed index, and how cosign reads an image in order to sign it. A node that runs an app checks its digest too.
 */
import { withTimeout } from '../../../base/abort.ts'
import { OciError } from '../errors.ts'
import { canonicalRegistry, type OciDigest, parsePath } from '../names.ts'
import type { Places, Repositories, RepositoryName } from '../repositories/repositories.ts'
import { DOCKER_LIBRARY, DOCKER_PREFIX } from '../serve/image-places.ts'
import { prefixOf } from '../upstream/spaces.ts'
import type { Signatures } from './signatures.ts'

/** Signatures that have not arrived by then do not count. */
const SIGNATURES_MS_MAX = 15_000
/** The tags under which clients keep signatures and other attachments. */
const ATTACHMENT_PATTERN = /^sha256-[0-9a-f]{64}(?:\.(?:sig|att|sbom))?$/
/** Stands in for `*`, so that a pattern resolves like a name. A single word would be taken for one of Docker's `library/`. */
const SAMPLE_PATH = 'a/a'

type Naming = { places: Pick<Places, 'locate'>; canonicalNames(name: RepositoryName): string[] }

export class SignedImages {
  readonly #repositories: Pick<Repositories, 'referrers'>
  readonly #signatures: Pick<Signatures, 'of'>
  readonly #patterns: readonly string[]
  readonly #naming: Naming

  /** @param patterns repository names, or prefixes that end in `*` */
  constructor(
    repositories: Pick<Repositories, 'referrers'>,
    signatures: Pick<Signatures, 'of'>,
    patterns: readonly string[],
    naming: Naming,
  ) {
    this.#repositories = repositories
    this.#signatures = signatures
    this.#patterns = patterns
    this.#naming = naming
  }

  /** Whether a pattern covers a repository that this registry does not serve, such as `ghcr.io/team/app`. */
  covers(repository: string): boolean {
    return this.#patterns.some((pattern) => coversUpstream(pattern, repository))
  }

  /** The first pattern that covers a repository of this registry. */
  ruleFor(name: RepositoryName): string | undefined {
    return this.#patterns.find((pattern) => matches(pattern, name, this.#naming))
  }

  /** `what` names the image in errors. @throws {OciError} DENIED; UNAVAILABLE if its signatures cannot be listed */
  async expect(name: RepositoryName, digest: OciDigest, what: string, signal: AbortSignal): Promise<void> {
    const rule = this.ruleFor(name)
    if (rule === undefined) return
    const limited = withTimeout(SIGNATURES_MS_MAX, signal)
    const found = await this.#signatures.of(name, digest, limited)
    if (found.some(({ verified }) => verified === true)) return
    const query = { artifactType: undefined, last: undefined }
    const listed = limited.aborted ? undefined : await this.#repositories.referrers(name, digest, query, limited)
    if (listed?.warning !== undefined)
      throw new OciError('UNAVAILABLE', `cannot check the signatures of ${what}: ${listed.warning}`)
    const fault = found.some(({ verified }) => verified === undefined)
      ? 'has a signature that could not be read, and no other by'
      : 'is not signed by'
    throw new OciError(
      'DENIED',
      `${what} (${digest}) ${fault} a key in image_keys, which signed_images requires for "${rule}". To sign it, name it by its digest.`,
      // Clients send HEAD before they push a tag, and give up on 403. With 200, containerd would pull by the digest.
      { headStatus: 404 },
    )
  }
}

export function requireSignedTags(repositories: Repositories, signed: SignedImages): Repositories {
  return {
    ...repositories,
    async resolve(name, reference, signal) {
      const held = await repositories.resolve(name, reference, signal)
      const { tag } = reference
      if (held !== undefined && tag !== undefined && !ATTACHMENT_PATTERN.test(tag))
        await signed.expect(name, held.digest, `${name.text}:${tag}`, signal)
      return held
    },
  }
}

/** Both the pattern and the client may use any of a repository's names. */
function matches(pattern: string, name: RepositoryName, naming: Naming): boolean {
  const isPrefix = pattern.endsWith('*')
  const sample = pattern.replace('*', SAMPLE_PATH)
  const covers = (wanted: string, actual: string) =>
    isPrefix ? actual.startsWith(wanted.slice(0, -SAMPLE_PATH.length)) : actual === wanted
  const prefix = prefixOf(name.space)
  if (covers(sample, prefix === undefined ? name.text : `${prefix}/${name.path}`)) return true
  const actual = naming.canonicalNames(name)
  if (actual.flatMap((one) => prefixOf(one) ?? []).some((one) => coversUpstream(pattern, one))) return true
  const path = parsePath(sample)
  const located = path && naming.places.locate(path, undefined)
  if (located === undefined) return false
  return naming.canonicalNames(located).some((wanted) => actual.some((one) => covers(wanted, one)))
}

/**
 * `repository` begins with a registry or a mirror's prefix. Only the text counts, since others can change which networks this node is in, and so what a
 * name resolves to. The pattern may mean Docker Hub, or begin with a network.
 */
function coversUpstream(pattern: string, repository: string): boolean {
  const name = canonicalRegistry(repository)
  const afterNetwork = /^[^/]+\/([^/]+\/.+)$/.exec(pattern)?.[1] ?? []
  return [pattern, `${DOCKER_PREFIX}/${pattern}`, afterNetwork]
    .flat()
    .map((one) => canonicalRegistry(one).replace(/^docker\.io\/(?=[^/*]+$)/, `$&${DOCKER_LIBRARY}/`))
    .some((one) => (one.endsWith('*') ? name.startsWith(one.slice(0, -1)) : one === name))
}
