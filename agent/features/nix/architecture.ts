/** Tells which machines can run a closure. Nix does not record that for a store path, so this reads it from the first program that it finds. */
import { constants } from 'node:fs'
import { open, readdir, realpath, stat } from 'node:fs/promises'
import { join } from 'node:path'

/** ELF's `e_machine`, and the name that images use. 32-bit programs are left out, since 64-bit machines often run them. */
const MACHINES = new Map([
  [62, 'amd64'],
  [183, 'arm64'],
  [243, 'riscv64'],
])
/** Of a little-endian 64-bit file. */
const ELF_START = Buffer.from('\x7fELF\x02\x01', 'latin1')
const MACHINE_AT = 18
const PATHS_MAX = 64
const PROGRAMS_PER_PATH_MAX = 8

/** Undefined if there are only scripts and data. Give the root first. */
export async function architectureOf(paths: readonly string[]): Promise<string | undefined> {
  for (const path of paths.slice(0, PATHS_MAX)) {
    const names = await readdir(join(path, 'bin')).catch((): string[] => [])
    for (const name of names.sort().slice(0, PROGRAMS_PER_PATH_MAX)) {
      const start = await startOf(join(path, 'bin', name), paths).catch(() => undefined)
      if (start?.subarray(0, ELF_START.byteLength).equals(ELF_START))
        return MACHINES.get(start.readUInt16LE(MACHINE_AT))
    }
  }
  return undefined
}

async function startOf(link: string, closure: readonly string[]): Promise<Buffer | undefined> {
  const path = await realpath(link)
  // A build can link to anything. Merely opening and closing the agent's own files would release its locks on them.
  if (!closure.some((one) => `${path}/`.startsWith(`${one}/`)) || !(await stat(path)).isFile()) return undefined
  await using file = await open(path, constants.O_RDONLY | constants.O_NONBLOCK)
  return (await file.read({ buffer: Buffer.alloc(MACHINE_AT + 2), position: 0 })).buffer
}
