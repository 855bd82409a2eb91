/** The limits of discovery, and the warning for services that its lists leave out. */

import type { Warning } from '../../../tools/api/schemas.ts'
import { serviceName } from '../internal-names.ts'
import type { Resolved } from '../services.ts'

/** Per request and kind. Envoy names every cluster that it knows. */
export const NAMES_MAX = 2_048
/** Of all names of one kind together, which a stream keeps in memory and a response repeats. */
export const NAMES_LENGTH_MAX = 128 * 1024
/** Half a request. The rest is for names that a client's own configuration adds, or that it has not dropped yet. */
const LISTED_LENGTH_MAX = NAMES_LENGTH_MAX / 2
/** A shorter name counts as this long, so that one budget keeps a list within both limits of a request. */
const COUNTED_LENGTH_MIN = NAMES_LENGTH_MAX / NAMES_MAX
/** Per service. Each endpoint needs a listener. */
export const ENDPOINTS_MAX = 256

/** The first services that fit in a list. */
export function listedServices(all: readonly Resolved[]): Resolved[] {
  let length = 0
  return all.filter((service) => {
    length += Math.max(COUNTED_LENGTH_MIN, serviceName(service).length)
    return length <= LISTED_LENGTH_MAX
  })
}

export function leftOutWarnings(leftOut: readonly Resolved[]): Warning[] {
  return [...Map.groupBy(leftOut, ({ network }) => network)].map(([network, { length }]) => ({
    code: 'discovery.too-many-services',
    message: `the lists for Envoy and Prometheus are full, and leave out ${length} of the services of ${network}`,
    next: 'Ask for those that you need by name. If you do not expect so many, check `agent service ls` and revoke the members that offer them.',
  }))
}
