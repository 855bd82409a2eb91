/** The text of a container's /etc/hosts, from which its gateway also answers DNS. */
import { serviceName } from '../../services/internal-names.ts'

const HEAD = '127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n'
/** `db.ipv6.internal` has only the addresses in the VPN. */
const IPV6_SUFFIX = '.ipv6.internal'

/** What a container sees of one subnet. `vpc` is undefined for its private one. */
export type View = {
  vpc: string | undefined
  /** Its own address and names. A server may listen on its name, so that is not the address by which others know it. */
  address: string | undefined
  own: readonly string[]
  names: ReadonlyMap<string, { address: string; isFar: boolean }>
  /** The addresses in the VPN. */
  ipv6: ReadonlyMap<string, readonly string[]>
}

export function hostsText(
  network: string,
  given: readonly { name: string; address: string }[],
  views: readonly View[],
) {
  const own = new Set(views.flatMap((view) => view.own))
  const lines = new Map<string, string>()
  const others: string[] = []
  // The private subnet comes last, so the name of a service that the app uses wins.
  for (const { vpc, names, ipv6, ...self } of views) {
    const linesOf = (name: string, as = name) => (ipv6.get(name) ?? []).map((one) => `${one} ${as}\n`).join('')
    if (self.address !== undefined) others.push(`${self.address} ${self.own.join(' ')}\n`)
    for (const name of ipv6.keys()) others.push(linesOf(name, name + IPV6_SUFFIX))
    for (const [name, { address, isFar }] of names)
      if (vpc === undefined) lines.set(name, `${address} ${name} ${serviceName({ service: name, network })}\n`)
      // IPv4 comes first, for the sake of servers that listen only there.
      else if (!own.has(name)) lines.set(name, `${address} ${name}\n${isFar ? linesOf(name) : ''}`)
  }
  for (const { name } of given) lines.delete(name)
  return HEAD + [...given.map(({ name, address }) => `${address} ${name}\n`), ...lines.values(), ...others].join('')
}
