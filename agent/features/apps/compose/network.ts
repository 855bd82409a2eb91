/** `networks` and `ports` of a service. Each network becomes a VPC, and each port a service of the mesh. */
import { ITEMS_MAX, PUBLISHES_MAX } from '../../../../protocols/run/app.ts'
import type { Draft } from './draft.ts'
import { EXTENSION, type Field } from './field.ts'
import { externalName } from './mounts.ts'
import { appName, ownedName } from './names.ts'
import type { Project } from './project.ts'

const ANY_ADDRESS = ['', '0.0.0.0', '::']
const LOOPBACK = ['127.0.0.1', '::1']
const SHARED = /^(service|container):(.*)$/

type Ports = { address: string; published: string; target: string; protocol: string; isPublic: boolean }

export function translateNetwork(name: string, service: Field, draft: Draft, project: Project): void {
  const mode = service.get('network_mode')
  if (mode === undefined || mode.text === '') joinNetworks(name, service, draft, project)
  else if (mode.text === 'host') draft.set(mode, 'hostNetwork', true)
  else if (mode.text === 'none') draft.set(mode, 'noNetwork', true)
  else if (SHARED.test(mode.text)) shareNetwork(service, mode, draft, project)
  else if (mode.text !== 'bridge' && mode.text !== 'default')
    mode.refuse('must be `host`, `bridge`, `none` or `service:NAME`; name other networks under `networks`')
  if (mode?.text) {
    service.get('networks')?.refuse('cannot be combined with `network_mode`')
    service.get('container_name')?.skip('the app is named after its project and service')
  }

  const ports = service.get('ports')
  const isPublic = service.get(EXTENSION)?.get('publish')?.flag() ?? false
  if (draft.fields.hostNetwork) ports?.skip("the container listens on the node's own addresses")
  else if (draft.fields.noNetwork) ports?.skip('the container has no network')
  else if (SHARED.test(mode?.text ?? ''))
    ports?.items().at(0)?.refuse('list the ports under the service whose network this one shares')
  else for (const item of ports?.items() ?? []) addPorts(item, portsOf(item, isPublic), draft)
  // As in Docker, it only documents: every port is open within a network.
  service.get('expose')
  for (const item of service.get(EXTENSION)?.get('use')?.items() ?? [])
    if (draft.fields.networkOf || draft.fields.noNetwork) item.refuse('needs a network of the service’s own')
    else draft.add(item, 'uses', item.text)
}

/** The service whose own network a service shares, directly or through others. Undefined if there is none. */
export function ownerOfNetwork(service: Field, { services }: Project): string | undefined {
  const seen = new Set<string>()
  for (let field: Field | undefined = service; field !== undefined;) {
    const [, kind, target = ''] = SHARED.exec(field.get('network_mode')?.text ?? '') ?? []
    if (kind === undefined) return [...seen].at(-1)
    const name: string | undefined =
      kind === 'service'
        ? target
        : services.entries().find(([, one]) => one.get('container_name')?.text === target)?.[0]
    if (name === undefined || seen.has(name)) return undefined
    seen.add(name)
    field = services.get(name)
  }
  return undefined
}

function shareNetwork(service: Field, mode: Field, draft: Draft, project: Project): void {
  const owner = ownerOfNetwork(service, project)
  const theirs = project.services.get(owner ?? '')?.get('network_mode')?.text
  if (owner === undefined) mode.refuse('must lead to another service of this project that is enabled')
  else if (theirs === 'host') draft.set(mode, 'hostNetwork', true)
  else if (theirs === 'none') mode.refuse(`${owner} has no network to share`)
  else draft.set(mode, 'networkOf', appName(project.name, owner))
  for (const key of ['dns', 'dns_search', 'dns_opt', 'extra_hosts', 'links'])
    if (draft.fields.networkOf) service.get(key)?.refuse(`belongs to ${owner}, whose network this service shares`)
}

function joinNetworks(name: string, service: Field, draft: Draft, project: Project): void {
  const own = [
    name,
    service.get('container_name')?.text,
    service.get('hostname')?.text,
    draft.fields.hostname,
    ...linksTo(name, project),
  ]
  const listed = service.get('networks')?.entries() ?? []
  for (const [key, from] of listed.length > 0 ? listed : [['default', undefined] as const]) {
    const vpc = vpcOf(key, project)
    const aliases = [...own, ...(from?.get('aliases')?.items() ?? []).map(({ text }) => text)]
    if (vpc === undefined) from?.refuse(`there is no network ${key} under the top-level \`networks\``)
    else draft.add(from ?? service, 'vpcs', { ...vpc, aliases: [...new Set(aliases.flatMap((one) => one || []))] })
    for (const fixed of ['ipv4_address', 'ipv6_address'])
      from?.get(fixed)?.refuse('the node chooses addresses; reach the service by its name')
  }
}

function vpcOf(key: string, { root, name }: Project): { name: string; internal?: true } | undefined {
  const network = root.get('networks')?.entry(key)
  if (network === undefined) return key === 'default' ? { name } : undefined
  const driver = network.get('driver')
  if (driver && !['bridge', 'overlay'].includes(driver.text)) driver.refuse('only `bridge` and `overlay` are supported')
  network.get('attachable')?.skip('any app may join a VPC by its name')
  network.get('labels')?.skip('only containers have labels')
  network.get('ipam')?.refuse('the node chooses addresses; reach services by their names')
  return {
    name: externalName(network, key) ?? (key === 'default' ? name : ownedName(name, key)),
    ...(network.get('internal')?.flag() && { internal: true }),
  }
}

/** The other names that `links: [db:database]` gives a service. */
function linksTo(name: string, { services }: Project): string[] {
  return [...services.values()].flatMap((other) =>
    (other.get('links')?.items() ?? []).flatMap(({ text }) =>
      text.startsWith(`${name}:`) ? text.slice(name.length + 1) : [],
    ),
  )
}

function portsOf(item: Field, isPublic: boolean): Ports {
  if (item.isMap) {
    const [address = '', published = '', target = '', protocol = 'tcp', mode] = [
      'host_ip',
      'published',
      'target',
      'protocol',
      'mode',
    ].map((key) => item.get(key)?.text)
    // They only document.
    for (const key of ['name', 'app_protocol']) item.get(key)
    return { address, published, target, protocol, isPublic: isPublic || mode === 'host' }
  }
  const [ports = '', protocol = 'tcp'] = item.text.split('/')
  const parts = ports.split(':')
  const [target = '', published = ''] = [parts.pop(), parts.pop()]
  return { address: parts.join(':').replace(/^\[(.*)\]$/, '$1'), published, target, protocol, isPublic }
}

function addPorts(item: Field, { address, published, target, protocol, isPublic }: Ports, draft: Draft): void {
  const targets = rangeOf(target)
  // Docker would choose a port, since all containers share the machine's. Here each service has its own.
  const ports = published === '' || published === '0' ? targets : rangeOf(published)
  const proto = (['tcp', 'udp'] as const).find((one) => one === protocol.toLowerCase())
  if (targets.length === 0 || ports.length < targets.length)
    item.refuse('must be like 80, 8080:80, 53:53/udp or 8000-8009:8000-8009')
  else if (targets.length > PUBLISHES_MAX) item.refuse(`a service can have at most ${PUBLISHES_MAX} ports`)
  else if (proto === undefined) item.refuse('only TCP and UDP are supported')
  else {
    const mappings = targets.map((to, at) => ({ port: ports[at] ?? to, target: to, proto }))
    const idOf = (one: { port: number; proto: string; address?: string }) =>
      `${one.address ?? ''}:${one.port}/${one.proto}`
    // The file keeps these ports from other addresses, so they must not become services.
    if (!ANY_ADDRESS.includes(address)) {
      const place = LOOPBACK.includes(address) ? { loopback: true as const } : { address }
      draft.addAll(
        item,
        'publishes',
        mappings.map((one) => ({ ...one, ...place })),
        idOf,
      )
      return
    }
    if (isPublic) draft.addAll(item, 'publishes', mappings, idOf)
    if (targets.length <= ITEMS_MAX) draft.addAll(item, 'offers', mappings, idOf)
    else if (isPublic) item.note(`is open on its machine only, since at most ${ITEMS_MAX} ports become services`)
    else
      item.refuse(
        `at most ${ITEMS_MAX} ports become services. To open these to everybody who can reach the machine, add \`x-undernet: { publish: true }\``,
      )
  }
}

/** Empty if it is not a port or a range of them. A long range is cut just above the limit. */
function rangeOf(text: string): number[] {
  const [, first, last = first] = /^(\d{1,5})(?:-(\d{1,5}))?$/.exec(text) ?? []
  const length = Math.min(Number(last) - Number(first) + 1, PUBLISHES_MAX + 1)
  return length > 0 ? Array.from({ length }, (_, at) => Number(first) + at) : []
}
