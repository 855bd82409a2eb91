/** Podman's calls for the files of a container, which travel as tar archives. Podman resolves links as the container would. */
import { AgentError } from '../../../base/error.ts'
import type { Call, Podman } from '../podman/podman.ts'

/** Podman's reply has Go's file mode. */
const GO_MODE = { directory: 2 ** 31 }

export type Stat = { size: number; isDirectory: boolean }

/** Undefined if there is nothing at the path. */
export async function statIn(podman: Podman, container: string, path: string): Promise<Stat | undefined> {
  try {
    const reply = await podman.stream('HEAD', `/containers/${container}/archive`, { query: { path } })
    const text = Buffer.from(String(reply.resume().headers['x-docker-container-path-stat']), 'base64').toString()
    const { size, mode } = JSON.parse(text) as { size: number; mode: number }
    return { size, isDirectory: mode >= GO_MODE.directory }
  } catch (error) {
    if (error instanceof AgentError && error.code === 'not-found') return undefined
    throw error
  }
}

type Unpacking = Pick<Call, 'signal'> & {
  /** Otherwise all belongs to the container's user. */
  keepsOwners?: boolean
  /** New names for entries at the top of the archive. */
  rename?: Record<string, string>
}

export async function unpackIn(
  podman: Podman,
  container: string,
  directory: string,
  tar: NonNullable<Call['tar']>,
  { keepsOwners = false, rename, ...call }: Unpacking = {},
): Promise<void> {
  const query = { path: directory, copyUIDGID: !keepsOwners, noOverwriteDirNonDir: true, rename }
  await podman.call('PUT', `/containers/${container}/archive`, { ...call, query, tar })
}
