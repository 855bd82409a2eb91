/**
 * The DNS records of this node's networks. `web.home.internal` has an address (A), instances (SRV) and metadata (TXT), and `web.nas.home.internal` is
 * one member's instance. `_web._tcp.home.internal` serves SRV clients (RFC 2782) such as HAProxy's `server-template`. Addresses have PTR records.
 * `nas.home.internal` is a member in the VPN (AAAA, and A on request).
 * Each zone has an SOA and an NS record that name the zone itself, as RFC 6303 recommends for local zones.
 *
 * Unhealthy and draining instances are never listed. All other names are refused: this is not a resolver.
 */

import type { Answer, SrvAnswer } from 'dns-packet'
import { waitWhile } from '../../../engine/networks/catching-up.ts'
import {
  emptyReply,
  type Query,
  type QuestionType,
  RCODE,
  type Rcode,
  type Reply,
  TTL_SECONDS_MAX,
  writeReply,
} from '../../../tools/dns/message.ts'
import type { Responder } from '../../../tools/dns/server.ts'
import { domainOf, networkOf, normalName, serviceName } from '../internal-names.ts'
import { isUsable, type Resolved, type ServiceNames } from '../services.ts'
import type { Destinations } from './destination.ts'
import type { Held } from './name-listeners.ts'

/** Instances come and go. */
const TTL_SECONDS = 5
/** Short, so that a newly started service resolves soon. */
const NEGATIVE_SECONDS = 2
/** RFC 1035, section 3.3.14. */
const TEXT_BYTES_MAX = 255
/** Keeps a response within one TCP message. HAProxy uses as many as it has server slots. */
const INSTANCES_MAX = 256
const TEXTS_MAX = 64
/** SRV weights have 16 bits. */
const WEIGHT_MAX = 0xffff
const SRV_NAME = /^_([0-9a-z-]+)\._(tcp|udp)\.(.+)$/

/** Kept until the services change, since every unknown name would otherwise list all instances. */
const nonTerminals = new WeakMap<Zones['services'], Set<string>>()

export type Zones = Pick<Destinations, 'isStarting'> & {
  networks: () => readonly string[]
  services: Pick<ServiceNames, 'resolve' | 'list' | 'onChange'>
  /** The addresses of a member in the VPN. */
  machine?: ((name: string, network: string) => { ipv6: string; ipv4: string | undefined } | undefined) | undefined
  /** Returns a name's address and starts listening on it. */
  hold: (name: string) => Promise<Held | undefined>
  nameAt: (address: string) => string | undefined
  /** Undefined while no address range is claimed. */
  reverseZone: string | undefined
}

/** A response with more than `recordsMax` records loses its additional ones, and then answers. */
export function fromZones(zones: Zones, recordsMax = Number.POSITIVE_INFINITY): Responder {
  return async (query, isUdp) => {
    const reply = await answer(query, zones)
    const additionals = reply.answers.length + reply.additionals.length > recordsMax ? [] : reply.additionals
    return writeReply(query, { ...reply, answers: reply.answers.slice(0, recordsMax), additionals }, isUdp)
  }
}

/** Waits for an unknown name while the agent is starting: a resolver would cache the NXDOMAIN, and clients would fail. */
async function answer(query: Pick<Query, 'name' | 'type'>, zones: Zones): Promise<Reply> {
  const reply = await answerNow(query, zones)
  if (reply.rcode !== RCODE.noName || !zones.isStarting?.()) return reply
  const name = (normalName(query.name) ?? '').replace(SRV_NAME, '$1.$3')
  await waitWhile(() => zones.isStarting?.() && zones.services.resolve(name) === undefined)
  return await answerNow(query, zones)
}

async function answerNow({ name, type }: Pick<Query, 'name' | 'type'>, zones: Zones): Promise<Reply> {
  const qname = normalName(name)
  if (qname === undefined) return emptyReply(RCODE.refused)
  const reverse = zones.reverseZone
  if (reverse !== undefined && (qname === reverse || qname.endsWith(`.${reverse}`)))
    return answerReverse(name, qname, type, reverse, zones)
  const network = networkOf(qname)
  if (network === undefined || !zones.networks().includes(network)) return emptyReply(RCODE.refused)
  const zone = domainOf(network)
  if (qname === zone) return apex(name, zone, type)
  // Before services, since any member could offer one under the name of another.
  const machine = zones.machine?.(qname.slice(0, -zone.length - 1), network)
  if (machine !== undefined) {
    const data = type === 'A' ? machine.ipv4 : machine.ipv6
    if (data === undefined || !['A', 'AAAA', 'ANY'].includes(type)) return negative(RCODE.ok, zone)
    return positive([{ name, type: type === 'A' ? 'A' : 'AAAA', class: 'IN', ttl: TTL_SECONDS, data }])
  }
  const [, service, proto, rest] = SRV_NAME.exec(qname) ?? []
  if (service !== undefined && rest !== undefined) {
    const resolved = zones.services.resolve(`${service}.${rest}`)
    const fitting = resolved?.instances.filter((one) => (one.proto === 'udp') === (proto === 'udp')) ?? []
    if (resolved === undefined || fitting.length === 0) return negative(RCODE.noName, zone)
    return type === 'SRV' || type === 'ANY'
      ? await instancesOf(name, { ...resolved, instances: fitting }, zone, zones)
      : negative(RCODE.ok, zone)
  }
  const resolved = zones.services.resolve(qname)
  if (resolved !== undefined) return await answerService(name, type, resolved, zone, zones)
  // An empty non-terminal exists, although it has no records (RFC 8020).
  return negative(nonTerminalsOf(zones).has(qname) ? RCODE.ok : RCODE.noName, zone)
}

async function answerService(
  name: string,
  type: QuestionType,
  resolved: Resolved,
  zone: string,
  zones: Zones,
): Promise<Reply> {
  if (type === 'A' || type === 'ANY') {
    const held = await zones.hold(serviceName(resolved))
    if (held === undefined) return negative(RCODE.noName, zone)
    if ('fault' in held) return { ...emptyReply(RCODE.failed), explanation: held.fault }
    const addresses = held.webAddress === undefined ? [held.address] : [held.address, held.webAddress]
    return positive(addresses.map((data) => ({ name, type: 'A', class: 'IN', ttl: TTL_SECONDS, data })))
  }
  if (type === 'SRV') return await instancesOf(name, resolved, zone, zones)
  if (type === 'TXT') {
    const texts = textsOf(resolved).map((data): Answer => ({ name, type: 'TXT', class: 'IN', ttl: TTL_SECONDS, data }))
    return positive(texts)
  }
  return negative(RCODE.ok, zone)
}

/** An SRV record for each usable instance, with its address as an additional record. */
async function instancesOf(name: string, { instances }: Resolved, zone: string, zones: Zones): Promise<Reply> {
  const reply = positive([])
  for (const instance of instances.filter(isUsable).slice(0, INSTANCES_MAX)) {
    const target = serviceName(instance)
    const held = await zones.hold(target)
    if (held === undefined || 'fault' in held) continue
    const weight = Math.min(instance.weight, WEIGHT_MAX)
    const data: SrvAnswer['data'] = { priority: 0, weight, port: instance.port, target }
    reply.answers.push({ name, type: 'SRV', class: 'IN', ttl: TTL_SECONDS, data })
    reply.additionals.push({ name: target, type: 'A', class: 'IN', ttl: TTL_SECONDS, data: held.address })
  }
  return reply.answers.length === 0 ? negative(RCODE.ok, zone) : reply
}

function textsOf({ node, instances }: Resolved): string[] {
  const [first] = instances
  if (first === undefined) return []
  const usable = instances.filter(isUsable).length
  const common = [`proto=${first.proto}`, `port=${first.port}`, `instances=${instances.length}`, `usable=${usable}`]
  if (node === undefined) return common
  const zone = first.zone === undefined ? [] : [`zone=${first.zone}`]
  const labels = Object.entries(first.labels).map(([key, value]) => `label.${key}=${value}`)
  const texts = [...common, `state=${first.state}`, `weight=${first.weight}`, ...zone, ...labels]
  return texts.filter((text) => Buffer.byteLength(text) <= TEXT_BYTES_MAX).slice(0, TEXTS_MAX)
}

/** The full names of `_tcp`, `_udp` and the members that have an instance. */
function nonTerminalsOf({ services }: Zones): Set<string> {
  const known = nonTerminals.get(services)
  if (known !== undefined) return known
  const names = new Set<string>()
  for (const { network, instances } of services.list())
    for (const label of ['_tcp', '_udp', ...instances.map(({ node }) => node.toLowerCase())])
      names.add(`${label}.${domainOf(network)}`)
  nonTerminals.set(services, names)
  const unlisten = services.onChange(() => {
    nonTerminals.delete(services)
    unlisten()
  })
  return names
}

function answerReverse(name: string, qname: string, type: QuestionType, zone: string, zones: Zones): Reply {
  if (qname === zone) return apex(name, zone, type)
  const octets = qname.slice(0, -'.in-addr.arpa'.length).split('.').reverse()
  const pointed = zones.nameAt(octets.join('.'))
  if (pointed === undefined) return negative(octets.length < 4 ? RCODE.ok : RCODE.noName, zone)
  if (type !== 'PTR' && type !== 'ANY') return negative(RCODE.ok, zone)
  return positive([{ name, type: 'PTR', class: 'IN', ttl: TTL_SECONDS, data: pointed }])
}

function apex(name: string, zone: string, type: QuestionType): Reply {
  if (type === 'SOA' || type === 'ANY') return positive([soaOf(name, zone, TTL_SECONDS_MAX)])
  if (type === 'NS') return positive([{ name, type: 'NS', class: 'IN', ttl: TTL_SECONDS_MAX, data: zone }])
  return negative(RCODE.ok, zone)
}

/** RFC 6303, section 3, for zones without secondaries. `minimum` is the negative caching TTL. */
function soaOf(name: string, zone: string, ttl: number): Answer {
  const times = { serial: 1, refresh: 3_600, retry: 1_200, expire: 604_800, minimum: NEGATIVE_SECONDS }
  return { name, type: 'SOA', class: 'IN', ttl, data: { mname: zone, rname: 'nobody.invalid', ...times } }
}

function positive(answers: Answer[]): Reply {
  return { rcode: RCODE.ok, answers, authorities: [], additionals: [] }
}

function negative(rcode: Rcode, zone: string): Reply {
  return { rcode, answers: [], authorities: [soaOf(zone, zone, NEGATIVE_SECONDS)], additionals: [] }
}
