/** The ports at which Podman listens for an app. */
import { expect, it } from 'vitest'
import { chooseSecretPorts, secretAddress } from '../../../../../agent/features/apps/host/offered-ports.ts'
import type { ContainerSpec } from '../../../../../agent/features/apps/podman/containers.ts'

async function chosen(mappings: ContainerSpec['portmappings']): Promise<number[]> {
  await chooseSecretPorts(mappings)
  return mappings.flatMap(({ host_port }) => host_port ?? [])
}

it.each(['tcp', 'udp'])('differ, and lie above the source ports that a page’s server sees: %s', async (protocol) => {
  const host_ip = secretAddress()
  const ports = await chosen(Array.from({ length: 300 }, () => ({ host_ip, container_port: 80, protocol })))
  expect(new Set(ports).size).toBe(300)
  expect(Math.min(...ports)).toBeGreaterThan(61_000)
})

it.each(['tcp', 'udp'])('stay as published, and are left to Podman if none can be bound: %s', async (protocol) => {
  const mapping = { host_ip: '198.51.100.77', container_port: 80, protocol }
  expect(await chosen([{ ...mapping, host_port: 8080 }, mapping])).toEqual([8080])
})
