/** Decrypts a backup and verifies each file against the hash in its manifest. */
import { createHash } from 'node:crypto'
import { createReadStream } from 'node:fs'
import type { FileHandle } from 'node:fs/promises'
import { Readable } from 'node:stream'
import { createGunzip } from 'node:zlib'
import { Decrypter } from 'age-encryption'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { readTar } from '../../../base/tar.ts'
import {
  type KnownPassphrase,
  PassphraseIdentity,
  wrongPassphrase,
} from '../../../engine/credentials/keys/passphrase.ts'
import { BACKUP_BYTES_MAX, type BackupManifest, MANIFEST, MANIFEST_BYTES_MAX, readManifest } from './backup-format.ts'

/** An age header for a passphrase takes 150 bytes. The library would buffer one of any length. */
const HEADER_BYTES_MAX = 16 * 1024
/** What a tar holds besides the listed files: the manifest, headers and padding. */
const OVERHEAD_BYTES_MAX = MANIFEST_BYTES_MAX + 16 * 1024 * 1024

/** Receives a file's bytes, which must not be trusted until the whole backup has been read. */
export type Keep = (name: string, bytes: AsyncIterable<Uint8Array>) => Promise<void>

/**
 * Resolves once the whole backup is read and verified. `judge` sees the manifest before `keep` gets any file. Pass `opened` if this process can no
 * longer open the path.
 *
 * @throws {AgentError} `not-allowed` for a wrong passphrase, `corrupt` for an invalid or truncated backup; errors from `judge` and `keep`
 */
export async function readBackup(
  path: string,
  passphrase: KnownPassphrase,
  keep: Keep = drain,
  judge: (manifest: BackupManifest) => void = () => undefined,
  opened?: FileHandle,
): Promise<BackupManifest> {
  const identity = new PassphraseIdentity(passphrase)
  const decrypter = new Decrypter()
  decrypter.addIdentity(identity)
  const sealed = createReadStream(path, opened && { fd: opened })
  /** An error from a callback does not mean that the file is damaged. */
  let callbackError: unknown
  const runCallback = async (work: () => Promise<void> | void) => {
    try {
      await work()
    } catch (error) {
      if (!(error instanceof DamagedError)) callbackError = error
      throw error
    }
  }
  try {
    const plain = await decrypter.decrypt(ReadableStream.from(withShortHeader(sealed)))
    let listedBytes = 0
    const zipped = Readable.fromWeb(plain as Parameters<typeof Readable.fromWeb>[0])
    const files = readTar(unzipped(zipped, () => listedBytes + OVERHEAD_BYTES_MAX))
    const first = (await files.next()).value
    if (first?.name !== MANIFEST || first.sizeBytes > MANIFEST_BYTES_MAX)
      throw new Error('it does not start with a manifest')
    const chunks: Uint8Array[] = []
    for await (const chunk of first.bytes) chunks.push(chunk)
    const manifest = readManifest(Buffer.concat(chunks).toString())
    await runCallback(() => judge(manifest))
    const wanted = [...manifest.files]
    listedBytes = wanted.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
    if (listedBytes > BACKUP_BYTES_MAX) throw new Error('it is too large')
    for await (const file of files) {
      const listed = wanted.shift()
      if (listed?.name !== file.name || listed.sizeBytes !== file.sizeBytes)
        throw new Error('its files do not match its manifest')
      await runCallback(() => keep(file.name, checked(file.bytes as AsyncIterable<Uint8Array>, listed)))
    }
    if (wanted.length > 0) throw new Error('it is truncated')
    return manifest
  } catch (cause) {
    if (callbackError !== undefined) throw callbackError
    if (identity.isWrong) throw wrongPassphrase(cause)
    if ((cause as NodeJS.ErrnoException).syscall !== undefined) throw cause
    throw new AgentError('corrupt', `${path} is not a backup of an agent, or it is damaged: ${firstLine(cause)}`, {
      cause,
      next: 'Use a complete file written by `agent backup`. For an exported root key, use `agent network restore`.',
    })
  } finally {
    sealed.destroy()
  }
}

class DamagedError extends Error {}

async function drain(_name: string, bytes: AsyncIterable<Uint8Array>): Promise<void> {
  for await (const _ of bytes) {
    // Reading the bytes verifies them.
  }
}

async function* checked(bytes: AsyncIterable<Uint8Array>, listed: { name: string; sha256: string }) {
  const hash = createHash('sha256')
  try {
    for await (const chunk of bytes) {
      hash.update(chunk)
      yield chunk
    }
  } catch (cause) {
    throw new DamagedError(reasonOf(cause), { cause })
  }
  if (hash.digest('hex') !== listed.sha256) throw new DamagedError(`${listed.name} does not match its checksum`)
}

async function* withShortHeader(sealed: AsyncIterable<Buffer>): AsyncGenerator<Uint8Array> {
  let start = ''
  for await (const chunk of sealed) {
    if (start.length < HEADER_BYTES_MAX) {
      start += chunk.toString('latin1', 0, HEADER_BYTES_MAX - start.length)
      if (start.length === HEADER_BYTES_MAX && !/\n--- .*\n/.test(start)) throw new Error('it has no valid header')
    }
    yield chunk
  }
}

/** Propagates errors from the source stream. */
async function* unzipped(opened: Readable, bytesMax: () => number): AsyncGenerator<Uint8Array> {
  const unzip = createGunzip()
  opened.on('error', (error) => unzip.destroy(error))
  let sizeBytes = 0
  for await (const chunk of opened.pipe(unzip) as AsyncIterable<Uint8Array>) {
    sizeBytes += chunk.byteLength
    if (sizeBytes > bytesMax()) throw new Error('it is larger than its manifest says')
    yield chunk
  }
}

/** zod's messages are long lists, so they are summarized. */
function firstLine(cause: unknown): string {
  return cause instanceof Error && cause.name === 'ZodError' ? 'its manifest is invalid' : reasonOf(cause)
}
