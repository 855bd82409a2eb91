/** The spaces in which the repositories of upstream registries are stored. A network's space is its id. */

/** Distinguishes upstream spaces from network ids. */
const UPSTREAM_SPACE = 'upstream:'

export function upstreamSpace(prefix: string): string {
  return `${UPSTREAM_SPACE}${prefix}`
}

/** The prefix of an upstream's space; undefined for a network's. */
export function prefixOf(space: string): string | undefined {
  return space.startsWith(UPSTREAM_SPACE) ? space.slice(UPSTREAM_SPACE.length) : undefined
}
