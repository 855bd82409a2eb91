/**
 * The Nix environments of an app. Podman's user cannot read the agent's files, and the machine may have no Nix, so the closures are unpacked
 * into an image. Apps with the same environments share it, and mount it at /nix/store.
 *
 * Not a volume: links in a container can make runc apply the read-only flag to another mount. A mounted image has no writable layer at all.
 */
import { createHash } from 'node:crypto'
import { PassThrough } from 'node:stream'
import { CID } from 'multiformats/cid'
import type { ClosurePath } from '../../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../../protocols/error.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { parseNar } from '../../../../protocols/nar/read.ts'
import type { Environment } from '../../../../protocols/run/app.ts'
import { untilAborted } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { type TarEntry, tarEnd, tarHeader, tarPadding } from '../../../base/tar.ts'
import type { BlobHolder } from '../../../engine/content/content.ts'
import { count, showSize } from '../../../tools/cli/measures.ts'
import { eachBySize } from '../../artifacts/fetch.ts'
import { checkedSource } from '../../nix/serve/nar-blobs.ts'
import { type AppClosures, STORE } from '../closures.ts'
import type { NetworkContent } from '../network-content.ts'
import type { Podman } from '../podman/podman.ts'
import { progressSteps } from './progress.ts'
import type { Preparation, Supply } from './supply.ts'
import type { Unused } from './unused.ts'

/** Nix gives every file this time. */
const NIX_TIME_MS = 1_000
/** Podman's, for an image that sets none. */
const DEFAULT_PATH = '/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin'

type Deps = { podman: Podman; owner: string; content: NetworkContent; closures: AppClosures; unused: Unused }
type Nar = Pick<ClosurePath, 'path' | 'sizeBytes'> & { digest: string; closure: string }
type Write = (bytes: Uint8Array) => Promise<void>

/** Must come after the images in the list of supplies. */
export class Environments implements Supply {
  readonly #deps: Deps
  /** The last in line to make each image. */
  readonly #making = new Map<string, Promise<unknown>>()

  constructor(deps: Deps) {
    this.#deps = deps
  }

  check: NonNullable<Supply['check']> = async ({ app: { environments }, asker }, signal) => {
    if (environments === undefined) return
    asker.expect('content:fetch')
    const { architecture } = await this.#deps.podman.engine()
    for (const environment of environments) {
      const needed = this.#deps.closures.architectureOf(environment) ?? architecture
      if (needed !== architecture)
        throw new AgentError('failed', `${environment.path} is for ${needed}, not ${architecture}`, {
          next: 'Build it for that architecture, or choose another machine with --node.',
        })
    }
    // For a rollback, its publisher may no longer have it.
    if ((await this.#idOf(this.#imageOf(environments))) === undefined) await this.#narsOf(environments, signal)
  }

  prepare: NonNullable<Supply['prepare']> = async (instance, spec, signal) => {
    const { environments } = instance.app
    if (environments === undefined) return
    const { podman, unused } = this.#deps
    const image = this.#imageOf(environments)
    unused.used(image)
    await this.#inTurn(
      image,
      signal,
      async () => (await this.#idOf(image)) ?? this.#make(instance, environments, signal),
    )
    spec.image_volumes = [{ Source: image, Destination: STORE }]
    spec.image ??= await this.#emptyImage()
    const { Config } = await podman.call<{ Config: { Env?: string[] } }>('GET', `/images/${spec.image}/json`)
    const others = spec.env.PATH ?? Config.Env?.find((one) => one.startsWith('PATH='))?.slice('PATH='.length)
    spec.env.PATH = [...environments.map(({ path }) => `${path}/bin`), others ?? DEFAULT_PATH].join(':')
  }

  sweep: NonNullable<Supply['sweep']> = async (instances) => {
    const { podman, owner, unused } = this.#deps
    const all = await podman.call<{ RepoTags: string[] | null }[]>('GET', '/images/json', { fields: ['RepoTags'] })
    const ours = all
      .flatMap(({ RepoTags }) => RepoTags ?? [])
      .filter((tag) => tag.startsWith(`localhost/${owner}-nix:`))
    const apps = () => instances().flatMap(({ app, earlier }) => [app, earlier])
    const needed = () => apps().flatMap((app) => (app?.environments ? [this.#imageOf(app.environments)] : []))
    return await unused.sweep(ours, needed, (image) => this.#remove(`/images/${encodeURIComponent(image)}`))
  }

  async #inTurn(image: string, signal: AbortSignal, work: () => Promise<unknown>): Promise<void> {
    const before = this.#making.get(image) ?? Promise.resolve()
    const made = untilAborted(before, signal).then(work)
    const over: Promise<unknown> = Promise.allSettled([before, made]).then(
      () => this.#making.get(image) === over && this.#making.delete(image),
    )
    this.#making.set(image, over)
    await made
  }

  async #make({ step }: Preparation, environments: Environment[], signal: AbortSignal): Promise<void> {
    const { podman, content } = this.#deps
    const nars = await this.#narsOf(environments, signal)
    const totalBytes = nars.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
    step(`fetching ${count(nars.length, 'store path')} (${showSize(totalBytes)})`)
    using held = content.hold()
    using ending = new DisposableStack()
    const over = ending.adopt(new AbortController(), (one) => one.abort(new AgentError('cancelled', 'it has ended')))
    const limited = AbortSignal.any([signal, over.signal])
    const report = progressSteps(step, 'fetched')
    const purpose = { key: this.#imageOf(environments), name: environments.map(({ path }) => path).join(', ') }
    let doneBytes = 0
    await eachBySize(nars, async ({ digest, sizeBytes, path, closure }) => {
      let ownBytes = 0
      const onProgress = (bytes: number) => {
        doneBytes += bytes - ownBytes
        ownBytes = bytes
        report(doneBytes, totalBytes)
      }
      await held.fetch({ digest, sizeBytes, onProgress, purpose }, { cid: CID.parse(closure), what: path }, limited)
      onProgress(sizeBytes)
    })
    const tar = ending.adopt(new PassThrough(), (one) => one.destroy())
    const write: Write = (bytes) =>
      new Promise((resolve, reject) => void tar.write(bytes, (error) => (error ? reject(error) : resolve())))
    const unpacking = progressSteps(step, 'unpacked')
    const [{ Id }] = await Promise.all([
      podman.call<{ Id: string }>('POST', '/images/import', { tar, signal: limited }),
      writeStore(nars, held, write, (bytes) => unpacking(bytes, totalBytes), limited).then(() => tar.end(tarEnd())),
    ])
    // Only now, when all NARs have matched their hashes.
    const [repo, tag] = this.#imageOf(environments).split(':')
    await podman.call('POST', `/images/${Id}/tag`, { query: { repo, tag } })
  }

  /** @throws {AgentError} `usage` if two environments disagree about a path */
  async #narsOf(environments: readonly Environment[], signal: AbortSignal): Promise<Nar[]> {
    const nars = new Map<string, Nar>()
    for (const environment of environments)
      for (const { path, nar, sizeBytes } of await this.#deps.closures.pathsOf(environment, signal)) {
        const digest = hexOf(nar)
        if ((nars.get(path)?.digest ?? digest) !== digest)
          throw new AgentError('usage', `two of the environments have different builds of ${path}`, {
            next: 'Publish both from the same machine.',
          })
        nars.set(path, { path, digest, sizeBytes, closure: environment.closure })
      }
    return [...nars.values()]
  }

  /** Resolves with its id. */
  async #emptyImage(): Promise<string> {
    const { podman, owner } = this.#deps
    const reference = `localhost/${owner}-empty:latest`
    const found = await this.#idOf(reference)
    if (found !== undefined) return found
    const directories = Object.entries({ etc: 0o755, tmp: 0o1777 })
    const headers = directories.map(([name, mode]) => tarHeader({ type: 'directory', name, mode }, NIX_TIME_MS))
    const call = { query: { reference }, tar: [...headers, tarEnd()] }
    return (await podman.call<{ Id: string }>('POST', '/images/import', call)).Id
  }

  async #idOf(reference: string): Promise<string | undefined> {
    return (await this.#deps.podman.find<{ Id: string }>('GET', `/images/${encodeURIComponent(reference)}/json`))?.Id
  }

  #imageOf(environments: readonly Environment[]): string {
    const all = environments.map(({ path, closure }) => `${closure} ${path}`).sort()
    return `localhost/${this.#deps.owner}-nix:${createHash('sha256').update(all.join('\n')).digest('hex')}`
  }

  /** Leaves a volume or image that a container uses. */
  async #remove(path: string): Promise<void> {
    await this.#deps.podman.find('DELETE', path).catch((error: unknown) => {
      if (!(error instanceof AgentError && error.code === 'taken')) throw error
    })
  }
}

/** Writes NARs as the entries of a tar archive. @throws {AgentError} if one does not match its hash */
async function writeStore(
  nars: readonly Nar[],
  holder: Pick<BlobHolder, 'open'>,
  write: Write,
  onProgress: (doneBytes: number) => void,
  signal: AbortSignal,
): Promise<void> {
  const add = (entry: TarEntry) => {
    // In an image, such a name marks a deleted file.
    if (String(entry.name).includes('/.wh.')) throw new RangeError('Podman cannot store a name that begins with .wh.')
    return write(tarHeader(entry, NIX_TIME_MS))
  }
  let doneBytes = 0
  for (const { path, digest } of nars) {
    const source = await holder.open(digest)
    if (source === undefined) throw new AgentError('not-found', `${path} was removed while it was being unpacked`)
    const root = Buffer.from(path.slice(STORE.length + 1))
    const nameOf = (below: Buffer) => (below.byteLength === 0 ? root : Buffer.concat([root, Buffer.from('/'), below]))
    let fileBytes = 0
    try {
      await parseNar(checkedSource(digest, source).read(0, source.sizeBytes, signal), {
        directory: (below) => add({ type: 'directory', name: nameOf(below), mode: 0o555 }),
        symlink: (below, target) => add({ type: 'symlink', name: nameOf(below), mode: 0o777, target }),
        file(below, { executable, sizeBytes }) {
          fileBytes = sizeBytes
          return add({ type: 'file', name: nameOf(below), mode: executable ? 0o555 : 0o444, sizeBytes })
        },
        contents(bytes) {
          doneBytes += bytes.byteLength
          onProgress(doneBytes)
          return write(Buffer.from(bytes))
        },
        fileEnd: () => write(tarPadding(fileBytes)),
      })
    } catch (cause) {
      if (!(cause instanceof WireError || cause instanceof RangeError)) throw cause
      throw new AgentError('corrupt', `cannot unpack ${path}: ${cause.message}`, { cause })
    } finally {
      await source.close?.()
    }
  }
}
