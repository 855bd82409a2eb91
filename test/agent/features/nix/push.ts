/** An agent's side of a push, with real blobs and without a network: what is published is noted. */
import { createHash } from 'node:crypto'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { zstdCompressSync } from 'node:zlib'
import { type FastifyInstance, fastify } from 'fastify'
import { AgentError } from '../../../../agent/base/error.ts'
import { PUBLICATION_PIN, publicationKey } from '../../../../agent/engine/content/publication-key.ts'
import { BlobIndex } from '../../../../agent/engine/content/store/blob-index.ts'
import { Blobs } from '../../../../agent/engine/content/store/blobs.ts'
import { PieceLists } from '../../../../agent/engine/content/store/piece-lists.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { formatNarinfo } from '../../../../agent/features/nix/formats/narinfo.ts'
import { encodeNix32 } from '../../../../agent/features/nix/formats/nix32.ts'
import { CacheKey, type PublicKey } from '../../../../agent/features/nix/formats/signing.ts'
import { registerPushRoutes } from '../../../../agent/features/nix/push/push-routes.ts'
import { Pushes, type PushPlace } from '../../../../agent/features/nix/push/pushes.ts'
import { HeldPaths } from '../../../../agent/features/nix/serve/held-paths.ts'
import { SideFiles } from '../../../../agent/features/nix/serve/side-files.ts'
import type { NixStore, PathInfo } from '../../../../agent/features/nix/store/nix-store.ts'
import { TrustedKeys } from '../../../../agent/features/nix/trust/trust.ts'
import { memoryLog } from './peers.ts'

export const HOME = 'ab'.repeat(32)
type Published = Parameters<PushPlace['publish']>[0]

export class PushedTo implements AsyncDisposable {
  readonly directory = mkdtempSync(join(tmpdir(), 'undernet-push-'))
  readonly db = openDatabase(':memory:')
  readonly log = memoryLog()
  readonly key = CacheKey.ephemeral('here')
  readonly blobs: Blobs
  readonly held: HeldPaths
  readonly trust: TrustedKeys
  readonly sideFiles: SideFiles
  readonly server: FastifyInstance = fastify()
  /** By name. */
  readonly published = new Map<string, Published>()
  /** Paths that can be had elsewhere. */
  readonly elsewhere = new Map<string, PathInfo>()
  /** Keys of the members that may sign. */
  signers: PublicKey[] = []
  refusal: string | undefined
  pushes: Pushes
  readonly #store: NixStore

  constructor(store: NixStore, { quotaBytes = 2 ** 30 } = {}) {
    this.#store = store
    const log = this.log
    const index = new BlobIndex(this.db)
    this.blobs = Blobs.open({ directory: this.directory, index, lists: new PieceLists(this.db), quotaBytes, log })
    this.held = new HeldPaths(this.db, store.directory)
    this.trust = new TrustedKeys(this.db, this.key.publicKey, [])
    this.sideFiles = new SideFiles({ db: this.db, blobs: this.blobs, logDirectory: () => '/nonexistent' })
    this.pushes = this.make()
    registerPushRoutes(this.server, {
      pushes: {
        place: (network) => this.pushes.place(network),
        putNar: (...given) => this.pushes.putNar(...given),
        putNarinfo: (...given) => this.pushes.putNarinfo(...given),
        sizeOfUpload: (...given) => this.pushes.sizeOfUpload(...given),
        waiting: (...given) => this.pushes.waiting(...given),
      },
      sideFiles: this.sideFiles,
      local: () => undefined,
      sizeHere: async () => undefined,
      refusal: async () => this.refusal,
      storeDirectory: store.directory,
      log,
    })
  }

  make(quietMs = 60_000, busyMs = 60_000): Pushes {
    const { blobs, held, trust, key, log } = this
    return new Pushes({
      blobs,
      held,
      store: this.#store,
      trust,
      signersIn: () => this.signers,
      heldSigners: { judge: (path) => trust.judgeInAny(path, [this.signers]), save: () => undefined },
      key,
      find: async (hashPart) => this.elsewhere.get(hashPart),
      fetch: async () => undefined,
      place: (network) => this.#place(network),
      log,
      quietMs,
      busyMs,
    })
  }

  /** Publishes what was accepted. */
  settled(): Promise<void> {
    return this.pushes.settled({ id: HOME })
  }

  put(url: string, payload: string | Buffer, headers: Record<string, string> = {}) {
    return this.server.inject({ method: 'PUT', url, payload, headers })
  }

  /** As `nix copy` does, up to the first refusal. */
  async push(info: PathInfo, nar: Buffer, change: { text?: (text: string) => string; base?: string } = {}) {
    const { text = (said: string) => said, base = '/nix/in/home' } = change
    const file = zstdCompressSync(nar)
    const name = `${nix32Of(file)}.nar.zst`
    const sent = await this.put(`${base}/nar/${name}`, file)
    if (sent.statusCode !== 200) return sent
    return await this.put(`${base}/${hashPart(info.path)}.narinfo`, text(narinfoOf(info, name)))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.server.close()
    await this.pushes[Symbol.asyncDispose]()
    this.db.close()
    rmSync(this.directory, { recursive: true, force: true })
  }

  #place(network: string | undefined): PushPlace {
    if (network !== undefined && network !== 'home' && network !== HOME)
      throw new AgentError('not-found', `no network ${network}`)
    return {
      id: HOME,
      name: 'home',
      publish: (publication) => {
        this.published.set(publication.name, publication)
        this.blobs.setPins(`${PUBLICATION_PIN}${publicationKey(HOME, publication.name)}`, publication.blobs)
      },
      withdraw: (name) => {
        this.published.delete(name)
        this.blobs.setPins(`${PUBLICATION_PIN}${publicationKey(HOME, name)}`, [])
      },
    }
  }
}

export function narinfoOf(info: PathInfo, file: string): string {
  return formatNarinfo(info)
    .replace(/^URL: .*$/m, `URL: nar/${file}`)
    .replace(
      /^Compression: .*$/m,
      `Compression: ${file.endsWith('.zst') ? 'zstd' : file.endsWith('.xz') ? 'xz' : 'none'}`,
    )
    .replace(/^File(Hash|Size): .*\n/gm, '')
}

export function nix32Of(bytes: Uint8Array): string {
  return encodeNix32(createHash('sha256').update(bytes).digest())
}

const hashPart = (path: string) => path.slice(path.lastIndexOf('/') + 1).slice(0, 32)
