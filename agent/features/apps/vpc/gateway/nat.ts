/**
 * Translates addresses in the gateway's network namespace. The kernel then carries the packets, and keeps each connection with the container
 * that it began with. The rules for a subnet are these, in the language of `nft`:
 *
 *     screening:    ct state invalid drop
 *     prerouting:   ip daddr NAME dnat to CONTAINER     (with replicas, by `numgen random`)
 *                   ip daddr NAME redirect to :PORT     (for a name on another machine)
 *     postrouting:  ip saddr CONTAINER snat to ITS_NAME
 *                   snat to GATEWAY
 *
 * Constants are from linux/netfilter/nf_tables.h and nfnetlink_conntrack.h.
 */

import { AF } from '../../../../linux/libc.ts'
import type { Plan } from './greeting.ts'
import { ask, FLAG, field, ipv4, message, NETLINK, nest, number, text, valueAt } from './netlink.ts'

const NFT = { subsystem: 10, begin: 16, end: 17, table: 0xa00, deleteTable: 0xa02, chain: 0xa03, rule: 0xa06 }
const REGISTER = 1
const HOOKS = {
  screening: { hook: 0, priority: -150 },
  prerouting: { hook: 0, priority: -100 },
  output: { hook: 3, priority: -100 },
  postrouting: { hook: 4, priority: 100 },
}
/** In an IPv4 header. */
const OFFSET = { source: 12, destination: 16 }
const NAT = { source: 0, destination: 1 }
const CONNTRACK = { get: 0x101, delete: 0x102, original: 1, reply: 2 }
const TCP = 6
/** A batch must fit into the socket's buffer. */
const BATCH_MESSAGES_MAX = 200

type Rule = { chain: keyof typeof HOOKS; steps: Buffer[] }

let tables = 0

/** Replaces the rules of a subnet. `own` is the gateway's address, and `port` takes the connections to other machines. @throws if the kernel refuses */
export function translate({ routes, containers }: Plan, own: string, port: number): void {
  const portValue = Buffer.from([port >> 8, port & 255])
  const ways = routes.flatMap(({ address, to }) =>
    (to === 'agent'
      ? [[load(portValue), step('redir', number(1, REGISTER))]]
      : to.map((one, at) => [...oneIn(to.length - at), ...nat(NAT.destination, one)])
    ).map((steps) => [...matches(OFFSET.destination, address), ...steps]),
  )
  const sources = containers.map(({ address, as = own }) => [
    ...matches(OFFSET.source, address),
    ...nat(NAT.source, as),
  ])
  // A packet that is late would not be translated, and the gateway would answer it with a reset.
  const isInvalid = [step('ct', number(1, REGISTER), number(2, 0)), equals(Buffer.from([1, 0, 0, 0]))]
  const drop = step('immediate', number(1, 0), nest(2, nest(2, number(1, 0))))
  install([
    { chain: 'screening', steps: [...isInvalid, drop] },
    ...ways.map((steps): Rule => ({ chain: 'prerouting', steps })),
    ...[...sources, nat(NAT.source, own)].map((steps): Rule => ({ chain: 'postrouting', steps })),
  ])
  forgetFlows(new Set(containers.map(({ address }) => address)), own)
}

/** Sends what this namespace addresses to `from` to `to` instead. @throws if the kernel refuses */
export function divert(from: string, to: string): void {
  install([{ chain: 'output', steps: [...matches(OFFSET.destination, from), ...nat(NAT.destination, to)] }])
}

/** The rules go into a new table before the earlier one is deleted, so every packet finds one or the other. */
function install(rules: readonly Rule[]): void {
  const inTable = (nth: number) => [Buffer.from([AF.inet, 0, 0, 0]), text(1, `gateway${nth}`)]
  const table = inTable(++tables)
  type Request = [type: number, parts: Buffer[]]
  const chains = [...new Set(rules.map(({ chain }) => chain))].map((name): Request => {
    const { hook, priority } = HOOKS[name]
    return [
      NFT.chain,
      [
        ...table,
        text(3, name),
        nest(4, number(1, hook), number(2, priority)),
        text(7, name === 'screening' ? 'filter' : 'nat'),
      ],
    ]
  })
  const requests: Request[] = [
    [NFT.table, table],
    ...chains,
    ...rules.map(({ chain, steps }): Request => [NFT.rule, [...table, text(2, chain), nest(4, ...steps)]]),
    ...(tables > 1 ? [[NFT.deleteTable, inTable(tables - 1)] satisfies Request] : []),
  ]
  const marker = (type: number) => message(type, 0, [Buffer.from([0, 0, 0, NFT.subsystem])])
  while (requests.length > 0) {
    // Only failures and the last message are acknowledged, so the first reply tells the outcome.
    const batch = requests.splice(0, BATCH_MESSAGES_MAX).map(([type, parts], at, all) => {
      const flags = type === NFT.deleteTable ? 0 : type === NFT.rule ? FLAG.create | FLAG.append : FLAG.create
      return message(type, at === all.length - 1 ? flags | FLAG.ack : flags, parts)
    })
    ask(NETLINK.netfilter, 'translate addresses with nf_tables', [marker(NFT.begin), ...batch, marker(NFT.end)])
  }
}

/** A flow to a container that has gone would lead nowhere for as long as its client keeps sending. */
function forgetFlows(containers: ReadonlySet<string>, own: string): void {
  const family = Buffer.from([AF.inet, 0, 0, 0])
  const stale: Buffer[] = []
  ask(NETLINK.netfilter, 'list connections', [message(CONNTRACK.get, FLAG.dump, [family])], (body) => {
    const fields = body.subarray(family.byteLength)
    const server = valueAt(fields, CONNTRACK.reply, 1, 1)?.join('.') ?? ''
    const isTcp = valueAt(fields, CONNTRACK.reply, 2, 1)?.[0] === TCP
    const original = valueAt(fields, CONNTRACK.original)
    if (original && !containers.has(server) && !(isTcp && server === own))
      stale.push(nest(CONNTRACK.original, original))
  })
  for (const flow of stale)
    try {
      ask(NETLINK.netfilter, 'forget a connection', [message(CONNTRACK.delete, FLAG.ack, [family, flow])])
    } catch {
      // It has ended meanwhile.
    }
}

function matches(offset: number, address: string): Buffer[] {
  return [step('payload', number(1, REGISTER), number(2, 1), number(3, offset), number(4, 4)), equals(ipv4(address))]
}

function oneIn(count: number): Buffer[] {
  return count === 1
    ? []
    : [step('numgen', number(1, REGISTER), number(2, count), number(3, 1)), equals(Buffer.alloc(4))]
}

function nat(type: number, address: string): Buffer[] {
  return [load(ipv4(address)), step('nat', number(1, type), number(2, AF.inet), number(3, REGISTER))]
}

function load(value: Buffer): Buffer {
  return step('immediate', number(1, REGISTER), nest(2, field(1, value)))
}

function equals(value: Buffer): Buffer {
  return step('cmp', number(1, REGISTER), number(2, 0), nest(3, field(1, value)))
}

function step(name: string, ...fields: Buffer[]): Buffer {
  return nest(1, text(1, name), nest(2, ...fields))
}
