/**
 * The network of a build's RUN steps. By default Podman runs them in the machine's own, and the private one that Podman 4.3 makes for builds still
 * leads to the machine's loopback, at 10.0.2.2. So they join that of an idle gateway, which is connected as any app is.
 */
import { randomUUID } from 'node:crypto'
import { rmSync } from 'node:fs'
import { text } from 'node:stream/consumers'
import { AgentError } from '../../../base/error.ts'
import { inspect } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import { Gateway } from '../vpc/gateway.ts'
import { SharedFiles } from '../vpc/shared-files.ts'

const OWNER = 'build'

/** Resolves with the parameters that confine a build's steps, which are valid until `stack` is disposed. @throws {AgentError} `failed` */
export async function openStepNetwork(
  { podman, runSockets }: { podman: Podman; runSockets: string },
  stack: AsyncDisposableStack,
  signal: AbortSignal,
) {
  const container = `undernet-build-${randomUUID()}`
  const files = new SharedFiles(runSockets, OWNER)
  try {
    // It exits with the agent, and Podman then removes it.
    const gateway = await Gateway.start({ podman, owner: OWNER, files }, { container, place: { remove: true } }, signal)
    stack.defer(() => gateway[Symbol.asyncDispose]().catch(() => undefined))
  } finally {
    rmSync(files.pathOf(container, 'sock'), { force: true })
  }
  const namespace = (await inspect(podman, container))?.NetworkSettings.SandboxKey
  if (!namespace)
    throw new AgentError('failed', 'Podman gave the build no network of its own', {
      next: 'Remove `netns` and `userns` from Podman’s containers.conf on that machine.',
    })
  const query = { path: '/etc/resolv.conf' }
  const archive = await text(await podman.stream('GET', `/containers/${container}/archive`, { query, signal }))
  return {
    nsoptions: [
      { Name: 'network', Host: false, Path: namespace },
      ...['pid', 'ipc', 'uts', 'cgroup'].map((Name) => ({ Name, Host: false })),
    ],
    // Podman would copy the machine's, which may be on its loopback.
    dnsservers: [...archive.matchAll(/nameserver (\S+)/g)].map(([, address]) => address),
    dropcaps: ['CAP_NET_RAW'],
  }
}
