/**
 * Stores root keys as `<state>/networks/<network id>.root`, in PKCS #8 PEM and readable only by the owner.
 *
 * A network consists of a database row and a key file, and a crash can happen between the two writes. The file is therefore written with an
 * `.unsettled` suffix, then the row is added, then the file is renamed; leaving reverses these steps. At startup, `recover` keeps an
 * unsettled file if its row exists and deletes it otherwise. A settled key without a row means that the database was lost, so it is kept.
 * `<network id>.way-back` has what the key's holder then needs to enter the network again.
 */
import { generateKeyPairSync, type KeyObject } from 'node:crypto'
import { existsSync, mkdirSync, readdirSync, readFileSync, renameSync, unlinkSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import { decodeChain } from '../../../../protocols/membership/certificate.ts'
import { networkOf } from '../../../../protocols/membership/network.ts'
import type { StatementSigner } from '../../../../protocols/membership/statement.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { entryIn } from '../../state/entries.ts'
import type { NetworkRow } from '../network-rows.ts'
import { readKeyFile, signerOf, syncDirectory, writeKeyFile } from './key-file.ts'

const IF_LOST = 'Restore it from a backup, or import the root key again from its export.'
const FILE = /^([0-9a-f]{64})\.root(\.unsettled)?$/
/** A temporary file left by a crash. */
const PARTIAL = /^[0-9a-f]{64}\.root(\.unsettled)?\.\d+\.new$/

type RootKey = { readonly signer: StatementSigner; readonly secret: KeyObject }

type WayBack = Pick<NetworkRow, 'name' | 'secret' | 'chain'>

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
        this.#load(id)
        if (!isNetwork(id)) orphans.push(id)
      } else if (isNetwork(id)) {
        this.settle(id)
        this.#load(id)
      } else this.remove(id)
    }
    for (const id of orphans) this.#log.warn({ network: id, file: this.#path(id) }, 'root_key.orphaned')
    return orphans
  }

  /** Does nothing unless the network's key is here. Never throws: the next start tries again. */
  saveWayBack(id: string, { name, secret, chain }: WayBack): void {
    if (!this.#kept.has(id)) return
    const path = this.#wayBackPath(id)
    const text = JSON.stringify({ name, secret: hexOf(secret), chain: hexOf(chain) })
    try {
      if (existsSync(path) && readFileSync(path, 'utf8') === text) return
      writeFileSync(`${path}.new`, text, { mode: 0o600, flush: true })
      renameSync(`${path}.new`, path)
    } catch (error) {
      this.#log.warn({ network: id, file: path, reason: reasonOf(error) }, 'root_key.save_failed')
    }
  }

  /** What was saved, with the key and this node's name and labels. @throws if there is none, or it is damaged */
  wayBack(id: string) {
    const saved = JSON.parse(readFileSync(this.#wayBackPath(id), 'utf8')) as Record<keyof WayBack, string>
    const signer = this.signer(id)
    if (signer === undefined) throw new AgentError('corrupt', 'the root key cannot be read')
    const { name: memberName, labels } = decodeChain(fromHex(saved.chain)).statement
    return { name: saved.name, secret: fromHex(saved.secret), signer, own: { memberName, labels } }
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
    const wayBack = this.#wayBackPath(id)
    for (const path of [wayBack, `${wayBack}.new`, this.#path(id), this.#path(id, true)])
      if (existsSync(path)) unlinkSync(path)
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

  #wayBackPath(id: string): string {
    return entryIn(this.#directory, `${id}.way-back`)
  }

  #path(id: string, unsettled = false): string {
    return entryIn(this.#directory, `${id}.root${unsettled ? '.unsettled' : ''}`)
  }
}

function rootKeyOf(secret: KeyObject): RootKey {
  return { secret, signer: signerOf(secret) }
}
