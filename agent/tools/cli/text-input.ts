/** Text that a command takes from a file or from standard input: a token, a policy, a key. */

import { AgentError } from '../../base/error.ts'
import { decodeText } from '../../base/user-text.ts'
import { openHeld } from '../../linux/files/held-path.ts'
import type { Terminal } from './terminal.ts'

/** Reads a whole file, or standard input for `-`. @throws {AgentError} `usage` above `bytesMax`; file system errors pass through */
export async function readText(path: string, terminal: Pick<Terminal, 'input'>, bytesMax: number): Promise<string> {
  return decodeText(await readBytes(path, terminal, bytesMax))
}

/** @throws as `readText` */
export async function readBytes(path: string, terminal: Pick<Terminal, 'input'>, bytesMax: number): Promise<Buffer> {
  if (path === '-') return await gather(terminal.input, 'standard input', bytesMax)
  await using file = await openHeld(path)
  return await gather(file.createReadStream({ autoClose: false }), path, bytesMax)
}

async function gather(stream: AsyncIterable<unknown>, what: string, bytesMax: number): Promise<Buffer> {
  const chunks: Uint8Array[] = []
  let sizeBytes = 0
  for await (const chunk of stream) {
    const bytes = typeof chunk === 'string' ? Buffer.from(chunk) : (chunk as Uint8Array)
    sizeBytes += bytes.byteLength
    if (sizeBytes > bytesMax) throw new AgentError('usage', `${what} is larger than the limit of ${bytesMax} bytes`)
    chunks.push(bytes)
  }
  return Buffer.concat(chunks)
}
