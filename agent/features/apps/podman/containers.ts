/** The parts of Podman's container API that the agent uses. Field names are Podman's. */
import { AgentError } from '../../../base/error.ts'
import type { Podman } from './podman.ts'

/** Before each piece of a container's output: the stream in one byte, three unused, and the length in four. */
const HEADER_BYTES = 8

/** Podman's SpecGenerator. */
export type ContainerSpec = {
  name: string
  labels: Record<string, string>
  env: Record<string, string>
  mounts: { type: string; source: string; destination: string; options: string[] }[]
  volumes: { Name: string; Dest: string; Options: string[] }[]
  portmappings: { host_ip?: string; host_port?: number; container_port: number; protocol: string }[]
  devices: { path: string }[]
  image?: string
  healthconfig?: HealthConfig
  [other: string]: unknown
}

/** Times are in nanoseconds. */
export type HealthConfig = {
  Test: string[]
  Interval?: number
  Timeout?: number
  Retries?: number
  StartPeriod?: number
}

export type Container = {
  /** Its program. */
  Path: string
  /** The id of its image. */
  Image: string
  /** Podman's files for it. They are empty strings until its first start. */
  HostsPath: string
  ResolvConfPath: string
  State: {
    Status: string
    Running: boolean
    OOMKilled: boolean
    ExitCode: number
    StartedAt: string
    FinishedAt: string
  }
  NetworkSettings: {
    /** By `8080/tcp`. */
    Ports: Record<string, { HostIp: string; HostPort: string }[] | null> | null
    Networks?: Record<string, { IPAddress: string }>
    /** The path of its network namespace. */
    SandboxKey: string
  }
  Mounts: { Name?: string }[]
  /** What it has written outside its volumes. Only if asked for. */
  SizeRw?: number
}

export type Output = { stream: 'stdout' | 'stderr'; bytes: Uint8Array }

/** Undefined if there is no such container. */
export function inspect(podman: Podman, container: string, { size = false } = {}): Promise<Container | undefined> {
  return podman.find<Container>('GET', `/containers/${container}/json`, { query: { size } })
}

/** Names and states of the containers with a label, written `key=value`. */
export async function listContainers(podman: Podman, label: string): Promise<Listed[]> {
  const query = { all: true, filters: { label: [label] } }
  const fields = ['Names', 'State', 'Created']
  type Row = { Names: string[]; State: string; Created: string }
  const all = await podman.call<Row[]>('GET', '/containers/json', { query, fields })
  return all.map(({ Names: [name = ''], State, Created }) => ({
    name,
    isRunning: State === 'running',
    created: Created,
  }))
}

/** `created` is a date and time. */
type Listed = { name: string; isRunning: boolean; created: string }

/** Kills it if necessary. Anonymous volumes go with it; named ones stay. Podman documents `v`, but 4.3 reads only `volumes`. */
export async function removeContainer(podman: Podman, container: string): Promise<void> {
  const query = { force: true, timeout: 0, v: true, volumes: true }
  const remove = () => podman.find('DELETE', `/containers/${container}`, { query })
  await remove().catch((error: unknown) => expectEnded(podman, container, error).then(remove))
}

/** Without `seconds`, it has the time that it was created with. Succeeds for one that is gone. */
export async function stopContainer(
  podman: Podman,
  container: string,
  { seconds, signal }: { seconds?: number; signal?: AbortSignal } = {},
): Promise<void> {
  try {
    await podman.find('POST', `/containers/${container}/stop`, {
      query: { timeout: seconds },
      ...(signal && { signal }),
    })
  } catch (error) {
    if (signal?.aborted) throw error
    await expectEnded(podman, container, error)
  }
}

/**
 * Podman reports a failure to take a network down as that of the stop or removal, although the container has ended. AppArmor causes one on Ubuntu
 * 25.10 (containers/podman#27372). A call that has timed out is not followed by another, which would hang too. @throws the error otherwise
 */
async function expectEnded(podman: Podman, container: string, error: unknown): Promise<void> {
  if (!(error instanceof AgentError) || error.cause !== undefined) throw error
  const seen = await inspect(podman, container).catch(() => Promise.reject(error))
  if (seen !== undefined && !['exited', 'stopped', 'removing'].includes(seen.State.Status)) throw error
}

/** Splits what Podman sends of logs, and of commands without a terminal, into the two streams. Lines that arrive together stay together, since each piece costs a frame. */
export async function* outputOf(multiplexed: AsyncIterable<Uint8Array>): AsyncGenerator<Output> {
  const header = Buffer.alloc(HEADER_BYTES)
  let headerBytes = 0
  let leftBytes = 0
  for await (const chunk of multiplexed) {
    const runs: { stream: Output['stream']; parts: Uint8Array[] }[] = []
    for (let at = 0; at < chunk.byteLength;) {
      const part = chunk.subarray(at, at + (leftBytes || HEADER_BYTES - headerBytes))
      at += part.byteLength
      if (leftBytes > 0) {
        leftBytes -= part.byteLength
        const stream = header[0] === 1 ? 'stdout' : 'stderr'
        const last = runs.at(-1)
        if (last?.stream === stream) last.parts.push(part)
        else runs.push({ stream, parts: [part] })
        continue
      }
      header.set(part, headerBytes)
      headerBytes = (headerBytes + part.byteLength) % HEADER_BYTES
      if (headerBytes === 0) leftBytes = header.readUInt32BE(4)
    }
    for (const { stream, parts } of runs) yield { stream, bytes: Buffer.concat(parts) }
  }
  if (headerBytes > 0 || leftBytes > 0) throw new AgentError('failed', 'Podman’s output ended in the middle of a line')
}
