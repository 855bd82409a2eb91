/**
 * Stores root keys as `<state>/networks/<network id>.root`, in PKCS #8 PEM and readable only by the owner.
 *
 * A network consists of a database row and a key file, and a crash can happen between the two writes. The file is therefore written with an
 * `.unsettled` suffix, then the row is added, then the file is renamed; leaving reverses these steps. At startup, `recover` keeps an
 * unsettled file if its row exists and deletes it otherwise. A settled key without a row means that the database was lost, so it is kept
 * and reported.
 */
import { generateKeyPairSync, type KeyObject } from 'node:crypto'
import { existsSync, mkdirSync, readdirSync, renameSync, unlinkSync } from 'node:fs'
import { join } from 'node:path'
import { hexOf } from '../../protocols/hex.ts'
import { networkOf } from '../../protocols/membership/network.ts'
import type { StatementSigner } from '../../protocols/membership/statement.ts'
import { AgentError, reasonOf } from '../error.ts'
import type { Log } from '../log.ts'
import { entryIn } from '../state/entries.ts'
import { readKeyFile, signerOf, syncDirectory, writeKeyFile } from './key-file.ts'

const IF_LOST = 'Restore it from a backup, or import the root key again from its export.'
const FILE = /^([0-9a-f]{64})\.root(\.unsettled)?$/
/** A temporary file left by a crash. */
const PARTIAL = /^[0-9a-f]{64}\.root(\.unsettled)?\.\d+\.new$/

type RootKey = { readonly signer: StatementSigner; readonly secret: KeyObject }

export class RootKeys {
  readonly #directory: string
  readonly #log: Log
  readonly #kept = new Map<string, RootKey>()

  constructor(directory: string, log: Log) {
    mkdirSync(directory, { recursive: true, mode: 0o700 })
    this.#directory = directory
    this.#log = log
  }

  /** Cleans up after a crash and loads all keys. Returns the networks for which only the root key remains. */
  recover(isNetwork: (id: string) => boolean): string[] {
    const orphans: string[] = []
    for (const name of readdirSync(this.#directory)) {
      if (PARTIAL.test(name)) unlinkSync(join(this.#directory, name))
      const [, id, unsettled] = FILE.exec(name) ?? []
      if (id === undefined) continue
      if (unsettled === undefined) {
        if (isNetwork(id)) this.#load(id)
        else orphans.push(id)
      } else if (isNetwork(id)) {
        this.settle(id)
        this.#load(id)
      } else unlinkSync(this.#path(id, true))
    }
    for (const id of orphans) this.#log.warn({ network: id, file: this.#path(id) }, 'root_key.orphaned')
    return orphans
  }

  /** Generates an unsettled key and derives its network id. */
  make(): { id: string; network: Uint8Array; signer: StatementSigner } {
    const { privateKey } = generateKeyPairSync('ed25519')
    const key = rootKeyOf(privateKey)
    const network = networkOf(key.signer.publicKey)
    const id = hexOf(network)
    writeKeyFile(this.#path(id, true), privateKey)
    this.#kept.set(id, key)
    return { id, network, signer: key.signer }
  }

  /** Call once the network's row exists. */
  settle(id: string): void {
    if (!existsSync(this.#path(id, true))) return
    renameSync(this.#path(id, true), this.#path(id))
    syncDirectory(this.#directory)
  }

  /** Call before deleting the row. Follow with `remove`, or with `settle` to roll back. */
  unsettle(id: string): void {
    if (!existsSync(this.#path(id))) return
    renameSync(this.#path(id), this.#path(id, true))
    syncDirectory(this.#directory)
  }

  /**
   * Imports a key. An existing unusable file is renamed and kept.
   *
   * @throws {AgentError} `corrupt` when it is not the network's
   */
  put(id: string, secret: KeyObject): void {
    const key = rootKeyOf(secret)
    if (hexOf(networkOf(key.signer.publicKey)) !== id)
      throw new AgentError('corrupt', 'this is not the root key of the network')
    if (this.#kept.has(id)) return
    const path = this.#path(id)
    if (existsSync(path)) renameSync(path, `${path}.unusable`)
    writeKeyFile(path, secret)
    this.#kept.set(id, key)
  }

  signer(id: string): StatementSigner | undefined {
    return this.#kept.get(id)?.signer
  }

  /** For the export. */
  secret(id: string): KeyObject | undefined {
    return this.#kept.get(id)?.secret
  }

  remove(id: string): void {
    for (const path of [this.#path(id), this.#path(id, true)]) if (existsSync(path)) unlinkSync(path)
    syncDirectory(this.#directory)
    this.#kept.delete(id)
  }

  /** An unusable key is logged and left untouched; the node remains a member without it. */
  #load(id: string): void {
    const path = this.#path(id)
    try {
      const secret = readKeyFile(path, IF_LOST)
      const key = secret && rootKeyOf(secret)
      if (key === undefined) return
      if (hexOf(networkOf(key.signer.publicKey)) === id) this.#kept.set(id, key)
      else
        this.#log.error({ network: id, file: path, reason: 'it is the key of another network' }, 'root_key.load_failed')
    } catch (error) {
      this.#log.error({ network: id, file: path, reason: reasonOf(error) }, 'root_key.load_failed')
    }
  }

  #path(id: string, unsettled = false): string {
    return entryIn(this.#directory, `${id}.root${unsettled ? '.unsettled' : ''}`)
  }
}

function rootKeyOf(secret: KeyObject): RootKey {
  return { secret, signer: signerOf(secret) }
}
