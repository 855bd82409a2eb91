/**
 * What discovery lists when there is too much. Any issuer can invent members, and choose their keys and their services' names, so those only break
 * ties: networks get equal shares, then the issuers in each, then the members of each.
 */

import { inTurns } from '../../../engine/mesh/limits/yielding.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import { serviceName } from '../internal-names.ts'
import type { Instance, Resolved } from '../services.ts'

/** Per request and kind. Envoy names every cluster that it knows. */
export const NAMES_MAX = 2_048
/** Of all names of one kind together, which a stream keeps in memory and a response repeats. */
export const NAMES_LENGTH_MAX = 128 * 1024
/** Half a request. The rest is for names that a client's own configuration adds, or that it has not dropped yet. */
const LISTED_LENGTH_MAX = NAMES_LENGTH_MAX / 2
/** A shorter name counts as this long, so that one budget keeps a list within both limits of a request. */
const COUNTED_LENGTH_MIN = NAMES_LENGTH_MAX / NAMES_MAX
/** Per service. Each endpoint needs a listener. */
const ENDPOINTS_MAX = 256

/** The delegate whose share an instance uses. Undefined for the root key's own members. */
export type DelegateOf = (instance: Instance) => string | undefined

/** The services that fit in the list. One that several members offer gets the best of their places, so nobody can push it out by offering it too. */
export function chosenServices(all: readonly Resolved[], delegateOf: DelegateOf): readonly Resolved[] {
  if (all.reduce((sum, service) => sum + lengthOf(service), 0) <= LISTED_LENGTH_MAX) return all
  const networks = Map.groupBy(all, ({ network }) => network).values()
  const ranked = [...networks].flatMap((services) => rankedInNetwork(services, delegateOf))
  let length = 0
  return takingTurns(ranked, ({ network }) => network, lengthOf).filter((service) => {
    length += lengthOf(service)
    return length <= LISTED_LENGTH_MAX
  })
}

/** The instances of a service that get an endpoint, in their given order. */
export function chosenInstances(all: readonly Instance[], delegateOf: DelegateOf): readonly Instance[] {
  if (all.length <= ENDPOINTS_MAX) return all
  const chosen = new Set(takingTurns(all, (one) => delegateOf(one) ?? '').slice(0, ENDPOINTS_MAX))
  return all.filter((one) => chosen.has(one))
}

export function leftOutWarnings(leftOut: readonly Resolved[]): Warning[] {
  return [...Map.groupBy(leftOut, ({ network }) => network)].map(([network, { length }]) => ({
    code: 'discovery.too-many-services',
    message: `the lists for Envoy and Prometheus are full, and leave out ${length} of the services of ${network}`,
    next: 'Ask for those that you need by name. If you do not expect so many, check `agent service ls` and revoke the members that offer them.',
  }))
}

/** A service counts once for each issuer, however many of its members offer it. */
function rankedInNetwork(services: readonly Resolved[], delegateOf: DelegateOf): Resolved[] {
  const offers = services.flatMap((service) => service.instances.map((instance) => ({ service, instance })))
  const byIssuer = Map.groupBy(
    takingTurns(offers, ({ instance }) => instance.peerId),
    ({ instance }) => delegateOf(instance) ?? '',
  )
  const claims = [...byIssuer].flatMap(([issuer, own]) =>
    [...new Set(own.map(({ service }) => service))].map((service) => ({ issuer, service })),
  )
  const ranked = takingTurns(
    claims,
    ({ issuer }) => issuer,
    ({ service }) => lengthOf(service),
  )
  return [...new Set(ranked.map(({ service }) => service))]
}

function takingTurns<One>(...args: Parameters<typeof inTurns<One>>): One[] {
  return inTurns(...args).map(({ one }) => one)
}

function lengthOf(service: Resolved): number {
  return Math.max(COUNTED_LENGTH_MIN, serviceName(service).length)
}
