/**
 * Orders the instances of a service for dialling: healthy before unchecked, near before far, and by weight among equals. Unhealthy and draining
 * instances are left out. Stateless: the caller supplies the recent failures.
 */
import { createHash } from 'node:crypto'
import { type Instance, isUsable } from '../services.ts'

/** Round-trip times count as equal up to this factor, plus a margin for a busy machine. */
const NEAR_FACTOR = 1.5
const NEAR_MS = 5

export type Preferences = {
  /** Zone of this node. */
  zone?: string | undefined
  /** Peer id of this node: nothing is nearer. */
  self: string
  sticky?: string | undefined
  /** Instances that recently failed a dial come last. */
  failedLately?: (instance: Instance) => boolean
  random?: () => number
}

/** Best first. Omits instances that accept no new streams. */
export function order(instances: readonly Instance[], preferences: Preferences): Instance[] {
  const open = instances.filter(isUsable)
  const nearest = Math.min(...open.map((one) => rttOf(one, preferences.self)))
  const random = preferences.random ?? Math.random
  const ranked = open.map((instance) => ({
    instance,
    class: classOf(instance, nearest, preferences),
    lot: lotOf(instance, preferences.sticky === undefined ? random() : hashOf(preferences.sticky, instance)),
  }))
  return ranked.sort((a, b) => a.class - b.class || a.lot - b.lot).map(({ instance }) => instance)
}

/** Lower is better. Sticky streams ignore distance, so they move only when their instance becomes unusable. */
function classOf(instance: Instance, nearestMs: number, { zone, self, sticky, failedLately }: Preferences): number {
  const isUnsure = instance.state === 'unknown' ? 8 : 0
  const isFailed = failedLately?.(instance) === true ? 16 : 0
  const isStandby = instance.weight === 0 ? 4 : 0
  if (sticky !== undefined) return isFailed + isUnsure + isStandby
  const isElsewhere = zone !== undefined && instance.zone !== zone && instance.peerId !== self ? 2 : 0
  const isFar = rttOf(instance, self) > nearestMs * NEAR_FACTOR + NEAR_MS ? 1 : 0
  return isFailed + isUnsure + isStandby + isElsewhere + isFar
}

/** This node ranks nearest, and disconnected peers farthest. */
function rttOf({ peerId, rttMs }: Instance, self: string): number {
  return peerId === self ? Number.NEGATIVE_INFINITY : (rttMs ?? Number.MAX_VALUE)
}

/** Weighted sampling without replacement (Efraimidis and Spirakis): sort by -ln(u) / weight, lowest first. */
function lotOf({ weight }: Instance, uniform: number): number {
  return -Math.log(Math.max(uniform, Number.MIN_VALUE)) / Math.max(weight, 1)
}

/** A deterministic number in (0, 1], so the winning instance stays the same as others come and go (rendezvous hashing). */
function hashOf(sticky: string, { peerId, service, network }: Instance): number {
  const digest = createHash('sha256').update(`${network}\0${service}\0${peerId}\0${sticky}`).digest()
  return (digest.readUInt32BE(0) + 1) / 2 ** 32
}
