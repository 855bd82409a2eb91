/** The verbs of the policy that are about ports: `net:connect tcp/8000-8100` and `route:use 192.168.7.0/24 tcp/443`. See spec.md, Grants. */

export const PORT_MAX = 65_535
const VERB = /^(net:connect|route:use \S+) (tcp|udp)\/(?:\*|([1-9]\d{0,4})(?:-([1-9]\d{0,4}))?)$/

/** Every request is compared with every grant, so parsing each time would take most of the time. */
const parsed = new Map<string, PortVerb | null>()
const PARSED_MAX = 16_384
/** Longer than any valid verb with ports. */
const PARSED_LENGTH_MAX = 64

/** `head` is what comes before the ports: `net:connect`, or `route:use` and its subnet. */
export type PortVerb = { head: string; protocol: string; first: number; last: number }

/** Undefined unless the verb names a protocol, and valid ports. */
export function portVerbOf(verb: string): PortVerb | undefined {
  const known = parsed.get(verb)
  if (known !== undefined) return known ?? undefined
  if (parsed.size === PARSED_MAX) parsed.clear()
  const found = parse(verb)
  if (verb.length <= PARSED_LENGTH_MAX) parsed.set(verb, found ?? null)
  return found
}

function parse(verb: string): PortVerb | undefined {
  const [, head, protocol, from, to] = VERB.exec(verb) ?? []
  if (head === undefined || protocol === undefined) return undefined
  const [first, last] = [Number(from ?? 1), Number(to ?? from ?? PORT_MAX)]
  return last <= PORT_MAX && (to === undefined || first < last) ? { head, protocol, first, last } : undefined
}

/** The ports of a protocol, cut into ranges of which each verb names either all or nothing. */
export function piecesOf(verbs: Iterable<string>, protocol: string): [first: number, last: number][] {
  const cuts = Array.from(verbs, portVerbOf).flatMap((one) =>
    one?.protocol === protocol ? [one.first, one.last + 1] : [],
  )
  const sorted = [...new Set([1, PORT_MAX + 1, ...cuts])].sort((a, b) => a - b)
  return sorted.slice(1).map((next, at) => [sorted[at] as number, next - 1])
}

/** A verb with one port for each piece of a range. Any other verb stands for itself. */
export function samplesOf(verb: string, verbs: Iterable<string>): string[] {
  const range = portVerbOf(verb)
  if (range === undefined || range.first === range.last) return [verb]
  return piecesOf([verb, ...verbs], range.protocol).flatMap(([port]) =>
    port >= range.first && port <= range.last ? `${range.head} ${range.protocol}/${port}` : [],
  )
}
