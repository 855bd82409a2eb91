/**
 * Where a project's services go. They stay together on one node unless the file says otherwise, with `x-undernet.node`, constraints or
 * replicas. Services that share a volume always share a node.
 */
import { isDirectoryVolume } from '../../../../protocols/run/directory-volume.ts'
import { REPLICAS_MAX } from '../../../../protocols/run/instance.ts'
import { EXTENSION, type Field } from './field.ts'
import type { MountingService } from './local-mounts.ts'
import type { Resilience } from './resilience.ts'

/** What one service asks for. */
export type Wish = {
  from: Field
  /** The service whose network it is in. */
  network?: string
  node: string | undefined
  labels: Record<string, string>
  /** `each` is one on every node that matches. */
  replicas: number | 'each'
}

/** Services that are placed together. If `isSpread`, it has one service, whose replicas may go to different nodes. */
export type Group = { services: string[]; node?: string; labels: Record<string, string>; isSpread: boolean }

export function wishOf(service: Field): Wish {
  const deploy = service.get('deploy')
  const wish: Wish = {
    from: service,
    node: service.get(EXTENSION)?.get('node')?.text,
    labels: {},
    replicas: 1,
  }
  for (const count of [service.get('scale'), deploy?.get('replicas')]) {
    const replicas = count?.number()
    if (replicas === undefined) continue
    if (Number.isInteger(replicas) && replicas >= 0 && replicas <= REPLICAS_MAX) wish.replicas = replicas
    else count?.refuse(`must be from 0 to ${REPLICAS_MAX}`)
  }
  const mode = deploy?.get('mode')
  if (mode?.text === 'global') wish.replicas = 'each'
  else if (mode && mode.text !== 'replicated') mode.refuse('only `replicated` and `global` are supported')
  for (const item of deploy?.get('placement')?.get('constraints')?.items() ?? []) {
    const [, key, label, value = ''] = /^ *node\.(hostname|labels\.([\w.-]+)) *== *(\S+) *$/.exec(item.text) ?? []
    if (key === undefined) item.refuse('only `node.hostname == NAME` and `node.labels.KEY == VALUE` are supported')
    else if (label === undefined) wish.node ??= value
    else wish.labels[label] = value
    if (key === 'hostname' && wish.node !== value) item.refuse(`the service is already placed on ${wish.node}`)
  }
  return wish
}

/** Names the data of a service. Each machine can have its own part of the directory volume, unless that is replicated. */
export function dataOf(service: MountingService | undefined, { replicated }: Resilience): string[] {
  const isWhole = ({ name }: { name: string }) =>
    !isDirectoryVolume(name) || replicated.some((one) => one.name === name)
  const volumes = service?.app.volumes?.filter(isWhole) ?? []
  return [...volumes.map(({ name }) => name), ...(service?.parts ?? []).map(({ top }) => `/${top}`)]
}

/** `home` is the node for services that choose none. */
export function groupsOf(
  all: ReadonlyMap<string, Wish>,
  home: string | undefined,
  volumesOf: (service: string) => string[],
): Group[] {
  const wishes = new Map(all.entries().map(([name, wish]) => [name, { ...wish, volumes: volumesOf(name) }]))
  const together: Group = { services: [], labels: {}, isSpread: false, ...(home !== undefined && { node: home }) }
  const groups = [together]
  for (const sharing of sharingVolumes(wishes)) {
    const group: Group = { services: [...sharing.keys()], labels: {}, isSpread: false }
    for (const { from, node, labels, replicas, volumes } of sharing.values()) {
      const isAtOdds =
        (node !== undefined && (group.node ?? node) !== node) ||
        Object.entries(labels).some(([key, value]) => (group.labels[key] ?? value) !== value) ||
        (replicas === 'each' && sharing.size > 1)
      if (isAtOdds)
        from.refuse(
          `${group.services.join(' and ')} share ${volumes.length > 0 ? 'a volume' : 'a network'}, so they must be on the same node`,
        )
      if (node !== undefined) group.node = node
      Object.assign(group.labels, labels)
      group.isSpread = replicas === 'each' || (replicas > 1 && volumes.length === 0 && sharing.size === 1)
    }
    const isPlaced = group.node !== undefined || Object.keys(group.labels).length > 0
    const isEverywhere = [...sharing.values()].some(({ replicas }) => replicas === 'each')
    if (isPlaced || isEverywhere || (group.isSpread && home === undefined)) groups.push(group)
    else together.services.push(...group.services)
  }
  return groups.filter(({ services }) => services.length > 0)
}

/** Splits the services so that no volume is used in two parts. */
function sharingVolumes<One extends { volumes: string[]; network?: string }>(
  wishes: ReadonlyMap<string, One>,
): Map<string, One>[] {
  let parts: { members: [string, One][]; volumes: Set<string> }[] = []
  for (const [name, wish] of wishes) {
    const shared = [...wish.volumes, `network of ${wish.network ?? name}`]
    const linked = parts.filter(({ volumes }) => shared.some((one) => volumes.has(one)))
    parts = parts.filter((one) => !linked.includes(one))
    parts.push({
      members: [...linked.flatMap(({ members }) => members), [name, wish]],
      volumes: new Set([...linked.flatMap(({ volumes }) => [...volumes]), ...shared]),
    })
  }
  return parts.map(({ members }) => new Map(members))
}
