/** Encrypts the agent's archive into a backup file. The agent may be compromised and the caller may be root, so size and time are limited. */
import { constants, link, open, rm, statfs } from 'node:fs/promises'
import { dirname } from 'node:path'
import { AgentError } from '../../base/error.ts'
import { encrypterFor } from '../../engine/credentials/keys/passphrase.ts'
import { sizeText, syncPath } from '../../engine/state/disk.ts'
import { errorAt, holdNewPath } from '../../linux/files/held-path.ts'
import { BACKUP_BYTES_MAX } from '../../system/helpers/state/backup-format.ts'
import { readBackup } from '../../system/helpers/state/read-backup.ts'

/** The agent copies and compresses its databases before it sends anything. */
const SILENCE_MS_MAX = 10 * 60_000
/** Ends a reply that drips. */
const DOWNLOAD_MS_MAX = 2 * 60 * 60_000

export type WriteOptions = {
  file: string
  passphrase: string
  download: (signal: AbortSignal) => AsyncIterable<Uint8Array>
  signal: AbortSignal
  /** Tests lower these two. */
  workFactor?: number
  silenceMsMax?: number
}

export type Written = { sizeBytes: number; peerId: string; files: number }

/**
 * The file appears only once it is complete and verified, and only its owner can read it.
 *
 * @throws {AgentError} `taken` if it exists; `limit` if it is too large; `failed` if the agent is too slow; errors from readBackup
 */
export async function writeBackup(options: WriteOptions): Promise<Written> {
  const { file, passphrase, workFactor } = options
  const encrypter = await encrypterFor(passphrase, workFactor)
  using held = holdNewPath(file)
  const partial = `${held.alias}.${process.pid}.new`
  try {
    let sizeBytes = 0
    {
      await using out = await open(partial, 'wx', 0o600)
      const plain = ReadableStream.from(limited(options, await roomIn(dirname(file))))
      for await (const chunk of await encrypter.encrypt(plain)) {
        await out.writeFile(chunk)
        sizeBytes += chunk.byteLength
      }
      await out.sync()
    }
    // The directory's owner may have replaced it with a link or a pipe.
    const written = await open(partial, constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK)
    const verify = async (_name: string, bytes: AsyncIterable<Uint8Array>) => {
      for await (const _ of bytes) options.signal.throwIfAborted()
    }
    const { peerId, files } = await readBackup(file, passphrase, verify, undefined, written)
    // Never overwrite: the existing file may be an older backup.
    await link(partial, held.alias).catch((cause: NodeJS.ErrnoException) => {
      throw cause.code === 'EEXIST' ? existsError(file) : cause
    })
    await syncPath(dirname(partial))
    return { sizeBytes, peerId, files: files.length }
  } catch (error) {
    throw errorAt(file, error)
  } finally {
    await rm(partial, { force: true })
  }
}

export function existsError(file: string): AgentError {
  return new AgentError('taken', `${file} exists`, {
    next: 'Choose a new file name, for example one that includes the date.',
  })
}

/** Half of the free space, so that other programs can still write. Some FUSE file systems report no size. */
async function roomIn(directory: string): Promise<number> {
  const { blocks, bavail, bsize } = await statfs(directory)
  return blocks === 0 ? BACKUP_BYTES_MAX : Math.min(BACKUP_BYTES_MAX, (bavail * bsize) / 2)
}

async function* limited(options: WriteOptions, bytesMax: number): AsyncGenerator<Uint8Array> {
  const { file, download, signal, silenceMsMax = SILENCE_MS_MAX } = options
  const late = new AbortController()
  const next = 'Check it with `agent doctor`, and try again.'
  const giveUp = () => late.abort(new AgentError('failed', 'the agent did not send the backup in time', { next }))
  using silence = setTimeout(giveUp, silenceMsMax).unref()
  using _deadline = setTimeout(giveUp, DOWNLOAD_MS_MAX).unref()
  let sizeBytes = 0
  for await (const chunk of download(AbortSignal.any([signal, late.signal]))) {
    sizeBytes += chunk.byteLength
    if (sizeBytes > bytesMax)
      throw new AgentError('limit', `the backup is larger than the ${sizeText(bytesMax)} that ${file} may take`, {
        next: 'A backup may use half of the free space. Free some, or choose another disk.',
      })
    silence.refresh()
    yield chunk
  }
}
