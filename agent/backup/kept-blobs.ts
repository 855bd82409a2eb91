/** Checks the content that a restore leaves in place. The agent serves it on trust, and whoever made the restore necessary may have changed it. */
import { createHash } from 'node:crypto'
import { chmodSync, createReadStream, existsSync, lstatSync, readdirSync, rmSync } from 'node:fs'
import { join } from 'node:path'

const PREFIX = /^[0-9a-f]{2}$/
/** Transfers under way, whose saved progress the agent trusts as well. */
const UNFINISHED = ['partial', 'uploads']

/** Deletes each blob that does not match its name, and returns how many those were. The agent notices at its next start. */
export async function removeDamagedBlobs(directory: string): Promise<number> {
  if (!existsSync(directory)) return 0
  for (const name of UNFINISHED) remove(join(directory, name))
  let damaged = 0
  for (const prefix of readdirSync(directory).filter((name) => PREFIX.test(name))) {
    const place = join(directory, prefix)
    if (!lstatSync(place).isDirectory()) {
      remove(place)
      continue
    }
    chmodSync(place, 0o700)
    for (const name of readdirSync(place)) {
      const path = join(place, name)
      if (lstatSync(path).isFile() && (await hashOf(path).catch(() => undefined)) === name) continue
      remove(path)
      damaged++
    }
  }
  return damaged
}

async function hashOf(path: string): Promise<string> {
  const hash = createHash('sha256')
  for await (const chunk of createReadStream(path, { highWaterMark: 1024 * 1024 })) hash.update(chunk as Buffer)
  return hash.digest('hex')
}

function remove(path: string): void {
  rmSync(path, { recursive: true, force: true })
}
