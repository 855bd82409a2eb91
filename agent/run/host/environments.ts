/**
 * The Nix environments of an app. Podman's user cannot read the agent's files, and the machine may have no Nix, so the closures are unpacked
 * into a volume. Apps with the same environments share it, and mount it read-only at /nix/store.
 */
import { createHash } from 'node:crypto'
import { PassThrough } from 'node:stream'
import { CID } from 'multiformats/cid'
import type { ClosurePath } from '../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../protocols/error.ts'
import { hexOf } from '../../../protocols/hex.ts'
import { parseNar } from '../../../protocols/nar/read.ts'
import type { Environment } from '../../../protocols/run/app.ts'
import { untilAborted } from '../../abort.ts'
import { eachBySize } from '../../artifacts/fetch.ts'
import { count, showSize } from '../../cli/measures.ts'
import type { BlobHolder } from '../../content/content.ts'
import { AgentError } from '../../error.ts'
import { checkedSource } from '../../nix/nar-blobs.ts'
import type { Podman } from '../../podman/podman.ts'
import { type TarEntry, tarEnd, tarHeader, tarPadding } from '../../tar.ts'
import { type AppClosures, STORE } from '../closures.ts'
import type { NetworkContent } from '../network-content.ts'
import { progressSteps } from './progress.ts'
import type { Preparation, Supply } from './supply.ts'
import type { Unused } from './unused.ts'
import { localVolumes } from './volumes.ts'

/** Written last. A volume without it is filled again. */
const COMPLETE = '.complete'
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
  /** The last in line to fill each volume. */
  readonly #filling = new Map<string, Promise<unknown>>()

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
    await this.#narsOf(environments, signal)
  }

  prepare: NonNullable<Supply['prepare']> = async ({ app: { environments }, undo }, spec) => {
    if (environments === undefined) return
    const { podman, unused } = this.#deps
    const Name = this.#volumeOf(environments)
    unused.used(Name)
    // Podman creates it. Without `nocopy`, an image could put its own files into it for other apps.
    spec.volumes.push({ Name, Dest: STORE, Options: ['ro', 'nocopy'] })
    if ((await podman.find('GET', `/volumes/${Name}/json`)) === undefined) undo.defer(() => this.#remove(Name))
    spec.image ??= await this.#emptyImage()
    const { Config } = await podman.call<{ Config: { Env?: string[] } }>('GET', `/images/${spec.image}/json`)
    const others = spec.env.PATH ?? Config.Env?.find((one) => one.startsWith('PATH='))?.slice('PATH='.length)
    spec.env.PATH = [...environments.map(({ path }) => `${path}/bin`), others ?? DEFAULT_PATH].join(':')
  }

  fill: NonNullable<Supply['fill']> = async (instance, signal) => {
    const { environments } = instance.app
    if (environments === undefined) return
    const volume = this.#volumeOf(environments)
    const before = this.#filling.get(volume) ?? Promise.resolve()
    const filled = untilAborted(before, signal).then(() => this.#fill(instance, environments, signal))
    const over: Promise<unknown> = Promise.allSettled([before, filled]).then(
      () => this.#filling.get(volume) === over && this.#filling.delete(volume),
    )
    this.#filling.set(volume, over)
    await filled
  }

  sweep: NonNullable<Supply['sweep']> = async (instances) => {
    const { podman, owner, unused } = this.#deps
    const all = await localVolumes(podman)
    const ours = all.map(({ Name }) => Name).filter((name) => name.startsWith(`${owner}-nix-`))
    const apps = () => instances().flatMap(({ app, earlier }) => [app, earlier])
    const needed = () => apps().flatMap((app) => (app?.environments ? [this.#volumeOf(app.environments)] : []))
    return await unused.sweep(ours, needed, (name) => this.#remove(name))
  }

  async #fill({ container, step }: Preparation, environments: Environment[], signal: AbortSignal): Promise<void> {
    const { podman, content } = this.#deps
    const archive = `/containers/${container}/archive`
    try {
      ;(await podman.stream('GET', archive, { query: { path: `${STORE}/${COMPLETE}` } })).resume()
      return
    } catch (error) {
      if (!(error instanceof AgentError && error.code === 'not-found')) throw error
    }
    const nars = await this.#narsOf(environments, signal)
    const totalBytes = nars.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
    step(`fetching ${count(nars.length, 'store path')} (${showSize(totalBytes)})`)
    using held = content.hold()
    using ending = new DisposableStack()
    const over = ending.adopt(new AbortController(), (one) => one.abort(new AgentError('cancelled', 'it has ended')))
    const limited = AbortSignal.any([signal, over.signal])
    const report = progressSteps(step, 'fetched')
    const purpose = { key: container, name: environments.map(({ path }) => path).join(', ') }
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
    const query = { path: STORE, copyUIDGID: false }
    await Promise.all([
      podman.call('PUT', archive, { query, tar, signal: limited }),
      writeStore(nars, held, write, (bytes) => unpacking(bytes, totalBytes), limited).then(() => tar.end(tarEnd())),
    ])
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
    const find = () => podman.find<{ Id: string }>('GET', `/images/${encodeURIComponent(reference)}/json`)
    const found = await find()
    if (found !== undefined) return found.Id
    const directories = Object.entries({ etc: 0o755, tmp: 0o1777 })
    const headers = directories.map(([name, mode]) => tarHeader({ type: 'directory', name, mode }, NIX_TIME_MS))
    const call = { query: { reference }, tar: [...headers, tarEnd()] }
    return (await podman.call<{ Id: string }>('POST', '/images/import', call)).Id
  }

  #volumeOf(environments: readonly Environment[]): string {
    const all = environments.map(({ path, closure }) => `${closure} ${path}`).sort()
    return `${this.#deps.owner}-nix-${createHash('sha256').update(all.join('\n')).digest('hex')}`
  }

  /** Leaves a volume that a container uses. */
  async #remove(volume: string): Promise<void> {
    await this.#deps.podman.find('DELETE', `/volumes/${volume}`).catch((error: unknown) => {
      if (!(error instanceof AgentError && error.code === 'taken')) throw error
    })
  }
}

/** Writes NARs as the entries of a tar archive, and the mark only after all have matched their hashes. */
async function writeStore(
  nars: readonly Nar[],
  holder: Pick<BlobHolder, 'open'>,
  write: Write,
  onProgress: (doneBytes: number) => void,
  signal: AbortSignal,
): Promise<void> {
  const add = (entry: TarEntry) => write(tarHeader(entry, NIX_TIME_MS))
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
  await add({ type: 'file', name: COMPLETE, mode: 0o444, sizeBytes: 0 })
}
