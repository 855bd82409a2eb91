/**
 * Resolves a client's repository name: `<network>/<repository>`, `<prefix>/<repository>` for an upstream registry,
 * `?ns=` as containerd sends to mirrors, or a bare name as Docker sends to mirrors.
 */
import { parsePath, type RepositoryPath } from '../names.ts'
import type { NetworkRepositories } from '../repositories/network-repositories.ts'
import type { Held, Places, Repositories, RepositoryName } from '../repositories/repositories.ts'
import { privateImageError } from '../trust/privacy.ts'
import type { UpstreamRepositories } from '../upstream/repositories.ts'
import { prefixOf, upstreamSpace } from '../upstream/spaces.ts'

/** The only registry that Docker's `registry-mirrors` applies to. */
export const DOCKER_PREFIX = 'docker.io'
/** Docker Hub's namespace for single-word names. */
export const DOCKER_LIBRARY = 'library'

export type ImagePlacesInit = {
  /** The id of the network with this local name. */
  networkNamed: (name: string) => string | undefined
  /** Whether a network of unknown name is still to come. */
  isJoining: () => boolean
  /** The upstream of that prefix, or of that host. */
  upstreamNamed: (nameOrHost: string) => { prefix: string } | undefined
  /** Why this node's pushes to a repository would be ignored. */
  pushFault: (space: string, repository: string) => string | undefined
  isPrivate: Places['isPrivate']
}

export class ImagePlaces implements Places {
  readonly #init: ImagePlacesInit

  constructor(init: ImagePlacesInit) {
    this.#init = init
  }

  isJoining(): boolean {
    return this.#init.isJoining()
  }

  locate(path: RepositoryPath, ns: string | undefined): RepositoryName | undefined {
    const { networkNamed, upstreamNamed } = this.#init
    // Some clients set `ns` to the host that they are calling.
    if (ns !== undefined && !isLoopback(ns)) {
      const upstream = upstreamNamed(ns)
      return upstream && ofUpstream(upstream.prefix, path, `${ns}/${path}`)
    }
    const slash = path.indexOf('/')
    const [first, rest] = slash < 0 ? [path, undefined] : [path.slice(0, slash), parsePath(path.slice(slash + 1))]
    const network = rest === undefined ? undefined : networkNamed(first)
    if (rest !== undefined && network !== undefined) return { space: network, path: rest, text: path }
    const upstream = rest === undefined ? undefined : upstreamNamed(first)
    if (rest !== undefined && upstream) return ofUpstream(upstream.prefix, rest, path)
    // Anyone can register that network's name at Docker Hub.
    if (rest !== undefined && first !== DOCKER_LIBRARY && this.#init.isJoining()) return undefined
    const docker = upstreamNamed(DOCKER_PREFIX)
    return docker && ofUpstream(docker.prefix, path, path)
  }

  isPrivate(name: RepositoryName): boolean {
    return this.#init.isPrivate(name)
  }

  writeFault({ space, path }: RepositoryName): string | undefined {
    const prefix = prefixOf(space)
    if (prefix !== undefined)
      return `${prefix} is a read-only mirror: push to a network of this node, as NETWORK/${path}`
    return this.#init.pushFault(space, path)
  }
}

function ofUpstream(prefix: string, path: RepositoryPath, text: string): RepositoryName {
  const isShort = prefix === DOCKER_PREFIX && !path.includes('/')
  return { space: upstreamSpace(prefix), path: isShort ? (`${DOCKER_LIBRARY}/${path}` as RepositoryPath) : path, text }
}

function isLoopback(ns: string): boolean {
  return /^(?:localhost|127\.\d{1,3}\.\d{1,3}\.\d{1,3})(?::\d+)?$/.test(ns)
}

/**
 * Dispatches to network or upstream repositories, depending on the name's space. A read for a caller without rights is checked again when it
 * is done: while it waited, the owner may have fetched the same content with a login.
 */
export function imageRepositories(
  networks: NetworkRepositories,
  upstreams: UpstreamRepositories,
  isPrivate: Places['isPrivate'],
): Repositories {
  const of = ({ space }: RepositoryName) => (prefixOf(space) === undefined ? networks : upstreams)
  const isBarred = (name: RepositoryName) => name.isForAnyone === true && isPrivate(name)
  const checked = <T>(name: RepositoryName, result: T): T => {
    if (isBarred(name)) throw privateImageError(name)
    return result
  }
  const checkedContent = <T extends Held>(name: RepositoryName, held: T | undefined): T | undefined => {
    if (held === undefined || !name.isForAnyone) return held
    const open = async (signal: AbortSignal) => {
      const source = await held.open(signal)
      if (!isBarred(name)) return source
      await source.close?.()
      throw privateImageError(name)
    }
    return checked(name, { ...held, open })
  }
  return {
    exists: (name, signal) => of(name).exists(name, signal),
    resolve: async (name, reference, signal) => checkedContent(name, await of(name).resolve(name, reference, signal)),
    blob: async (name, digest, signal) => checkedContent(name, await of(name).blob(name, digest, signal)),
    tags: async (name, page, signal) => checked(name, await of(name).tags(name, page, signal)),
    referrers: async (name, digest, query, signal) =>
      checked(name, await of(name).referrers(name, digest, query, signal)),
    // Writes to an upstream were already rejected by ImagePlaces.writeFault.
    putManifest: (name, push, signal) => networks.putManifest(name, push, signal),
    deleteTag: (name, tag) => networks.deleteTag(name, tag),
    deleteManifest: (name, digest, signal) => networks.deleteManifest(name, digest, signal),
    deleteBlob: (name, digest) => networks.deleteBlob(name, digest),
    mount: (name, digest, from) => networks.mount(name, digest, from),
  }
}
