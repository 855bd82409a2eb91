/** A user namespace with the same ids as a user's rootless Podman, for id-mapped mounts: 0 is the user, and 1 and up are its subordinate ids. */

import { once } from 'node:events'
import { type FileHandle, open, readFile, writeFile } from 'node:fs/promises'
import { AgentError } from '../../../base/error.ts'
import { rangesIn } from '../../../linux/account-files.ts'
import { ignoring } from './kernel.ts'
import { launch, run } from './programs.ts'

export async function openUserNamespace(uid: number): Promise<FileHandle> {
  const entry = await run('getent', 'passwd', String(uid)).catch((cause) => {
    throw new AgentError('not-found', `this machine has no user with the id ${uid}`, { cause })
  })
  const [name = '', , , gid] = entry.split(':')
  const { pid, input, output, done } = launch('unshare', ['--user', 'cat'])
  try {
    // The echo shows that the namespace exists.
    input.write('\n')
    const failure = await Promise.race([once(output, 'data').then(() => undefined), done])
    if (failure) throw failure
    const owners = [name, String(uid)]
    await writeFile(`/proc/${pid}/uid_map`, await idMap(uid, owners, '/etc/subuid'))
    await writeFile(`/proc/${pid}/gid_map`, await idMap(Number(gid), owners, '/etc/subgid'))
    return await open(`/proc/${pid}/ns/user`)
  } finally {
    input.end()
    await done
  }
}

/** Podman joins all of a user's ranges, lowest first. */
async function idMap(own: number, owners: readonly string[], file: string): Promise<string> {
  const text = (await readFile(file, 'utf8').catch(ignoring('ENOENT'))) ?? ''
  const ranges = rangesIn(text)
    .filter(({ user }) => owners.includes(user))
    .sort((one, other) => one.first - other.first)
  let [map, inside] = [`0 ${own} 1\n`, 1]
  for (const { first, count } of ranges) {
    map += `${inside} ${first} ${count}\n`
    inside += count
  }
  return map
}
