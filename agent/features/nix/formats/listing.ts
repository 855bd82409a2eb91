/**
 * Builds a binary cache's `.ls` listing from a NAR. `nix store ls` reads it and fetches individual files by offset.
 * Follows Nix's listNar (libstore/nar-accessor.cc).
 *
 * The JSON is written as the NAR is parsed. A tree of objects would have keys that a stranger chose (protocols/numeric-keys.ts).
 */

import { WireError } from '../../../../protocols/error.ts'
import { NAR_MAGIC, type NarVisitor, parseNar } from '../../../../protocols/nar/read.ts'

/** A listing is held in memory. This is enough for 300,000 ordinary files. */
export const LISTING_BYTES_MAX = 32 * 1024 * 1024
/** Text is gathered up to this length before it is encoded. */
const PART_LENGTH = 64 * 1024

/** The `.ls` file. @throws {WireError} as parseNar; `too-large` */
export async function listNar(chunks: AsyncIterable<Uint8Array>): Promise<Buffer> {
  const listing = new Listing()
  await parseNar(chunks, listing)
  return listing.end()
}

class Listing implements NarVisitor {
  readonly #parts: Buffer[] = []
  #text = '{"version":1,"root":'
  #listedBytes = 0
  /** Offset of the next NAR byte, computed from the grammar and the nodes seen so far. */
  #at = stringBytes(NAR_MAGIC.length)
  /** The directories that are open, outermost first. */
  readonly #open: { path: Buffer; isEmpty: boolean }[] = []
  #sizeBytes = 0

  directory(path: Buffer): void {
    this.#begin(path, 'directory')
    this.#text += '{"type":"directory","entries":{'
    this.#open.push({ path, isEmpty: true })
  }

  symlink(path: Buffer, target: Buffer): void {
    this.#begin(path, 'symlink')
    this.#text += JSON.stringify({ type: 'symlink', target: target.toString() })
    this.#at += words('target') + stringBytes(target.byteLength)
    this.#endLeaf()
  }

  file(path: Buffer, { executable, sizeBytes }: { executable: boolean; sizeBytes: number }): void {
    this.#begin(path, 'regular')
    this.#at += (executable ? words('executable', '') : 0) + words('contents') + 8
    this.#text += JSON.stringify({
      type: 'regular',
      size: sizeBytes,
      ...(executable && { executable }),
      narOffset: this.#at,
    })
    this.#sizeBytes = sizeBytes
  }

  contents(): void {}

  fileEnd(): void {
    this.#at += stringBytes(this.#sizeBytes) - 8
    this.#endLeaf()
  }

  end(): Buffer {
    this.#text += `${'}}'.repeat(this.#open.length)}}`
    this.#flush()
    return Buffer.concat(this.#parts)
  }

  #begin(path: Buffer, type: string): void {
    if (this.#text.length >= PART_LENGTH) this.#flush()
    const slash = path.lastIndexOf(0x2f)
    const parent = path.subarray(0, Math.max(0, slash))
    while (this.#open.length > 1 && !this.#open.at(-1)?.path.equals(parent)) {
      this.#open.pop()
      this.#text += '}}'
      // Closes the directory and its entry.
      this.#at += words(')', ')')
    }
    const directory = this.#open.at(-1)
    if (directory !== undefined) {
      const name = path.subarray(slash + 1)
      this.#at += words('entry', '(', 'name') + stringBytes(name.byteLength) + words('node')
      this.#text += `${directory.isEmpty ? '' : ','}${JSON.stringify(name.toString())}:`
      directory.isEmpty = false
    }
    this.#at += words('(', 'type', type)
  }

  #endLeaf(): void {
    this.#at += words(')') + (this.#open.length > 0 ? words(')') : 0)
  }

  #flush(): void {
    const part = Buffer.from(this.#text)
    this.#text = ''
    this.#listedBytes += part.byteLength
    if (this.#listedBytes > LISTING_BYTES_MAX)
      throw new WireError('too-large', `a listing of more than ${LISTING_BYTES_MAX} bytes`)
    this.#parts.push(part)
  }
}

function words(...all: string[]): number {
  return all.reduce((sum, word) => sum + stringBytes(word.length), 0)
}

/** Encoded size of a string, including its length prefix and padding. */
function stringBytes(length: number): number {
  return 8 + Math.ceil(length / 8) * 8
}
