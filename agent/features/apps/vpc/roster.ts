/**
 * What this node's `vpc` records say about its apps. Members choose the names, so this keeps each record valid and
 * within its size, and all of them within a quarter of the node's room for records. Apps that came first keep their place.
 */
import { ITEMS_MAX } from '../../../../protocols/run/app.ts'
import { INSTANCES_PER_NODE_MAX } from '../../../../protocols/run/instance.ts'
import { ALIAS_PATTERN, type VpcBody } from '../../../../protocols/vpc/vpc.ts'

/** Each takes one of the node's 896 live records. */
const VPCS_MAX = 256
/** Of the names in one record. The rest of its 64 KiB is for the envelope, the definition and 512 addresses of 18 bytes. */
const VPC_BYTES_MAX = 52 * 1024
const TOTAL_BYTES_MAX = 1024 * 1024
/** What CBOR adds to an app's entry at most, and to each alias. */
const ENTRY_BYTES = 32
const ALIAS_BYTES = 2

/** An instance in a VPC. `number` is that of its address in the VPN. */
export type Tenant = {
  vpc: string
  name: string
  aliases: readonly string[]
  address?: { slot: number; number: number } | undefined
}

export class Roster {
  readonly hosted = new Map<string, VpcBody['apps']>()
  /** What is taken of each limit, by a key that names the limit. */
  readonly #taken = new Map<string, number>()
  /** Replicas take room once. The two versions of an app that is being updated both do, since either may stay. */
  readonly #counted = new Set<string>()

  /** Lists an instance, without its aliases if only those do not fit. Returns why something is left out. */
  add(tenant: Tenant): string | undefined {
    // A stored app has not passed today's checks, and one invalid alias would void the whole record.
    const aliases = tenant.aliases.filter((one) => ALIAS_PATTERN.test(one)).slice(0, ITEMS_MAX)
    const fault = this.#list(tenant, aliases)
    if (fault !== undefined) this.#list(tenant, [])
    return fault
  }

  #list({ vpc, name, address }: Tenant, aliases: string[]): string | undefined {
    const apps = this.hosted.get(vpc) ?? []
    const others = apps.filter((one) => one.name !== name)
    if (apps.length === 0 && this.hosted.size >= VPCS_MAX)
      return `a machine hosts at most ${VPCS_MAX} VPCs in a network`
    if (others.length >= INSTANCES_PER_NODE_MAX) return `the VPC ${vpc} has ${others.length} apps on the machine`
    const key = [vpc, name, ...aliases].join(' ')
    const sizeBytes = aliases.reduce((sum, one) => sum + one.length + ALIAS_BYTES, name.length + ENTRY_BYTES)
    const fault = this.#counted.has(key) ? undefined : this.#take(vpc, sizeBytes)
    if (fault !== undefined) return fault
    this.#counted.add(key)
    const earlier = apps.find((one) => one.name === name)?.addresses ?? []
    const addresses = [...earlier, ...(address ? [address] : [])].slice(0, INSTANCES_PER_NODE_MAX)
    this.hosted.set(vpc, [...others, { name, aliases, ...(addresses.length > 0 && { addresses }) }])
    return undefined
  }

  #take(vpc: string, sizeBytes: number): string | undefined {
    const limits = [
      { key: vpc, max: VPC_BYTES_MAX, of: `the apps in the VPC ${vpc}` },
      { key: '*', max: TOTAL_BYTES_MAX, of: 'the apps in VPCs' },
    ].map((limit) => ({ ...limit, wanted: (this.#taken.get(limit.key) ?? 0) + sizeBytes }))
    const full = limits.find(({ wanted, max }) => wanted > max)
    if (full) return `the names and aliases of ${full.of} may take at most ${full.max / 1024} KiB on a machine`
    for (const { key, wanted } of limits) this.#taken.set(key, wanted)
    return undefined
  }
}
