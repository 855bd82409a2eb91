/** Where each name of a VPC leads on this machine: to the containers here that are best able to answer, or else to other machines. */
import type { Plan } from './gateway/greeting.ts'

/**
 * How fit a container is for new connections, best first. Apps may need each other to become healthy, so one that is `starting` gets them if none
 * is `serving`. One is `aside` while it waits to replace another, or is about to stop.
 */
export const STANDINGS = ['serving', 'starting', 'aside', 'down'] as const

export type Standing = (typeof STANDINGS)[number]
export type Way = Plan['routes'][number]['to']
/** A container on this machine. It has an address once it has been started. */
export type Near = { names: readonly string[]; address: string | undefined; standing: Standing }
/** An app on another machine. */
export type Far = { names: readonly string[]; isServing: boolean }

/** An empty list refuses connections. */
export function waysOf(near: readonly Near[], far: readonly Far[]): Map<string, Way> {
  const [here, elsewhere] = [byName(near), byName(far)]
  const wayOf = (name: string): Way => {
    const up = (here.get(name) ?? []).filter(({ address, standing }) => address !== undefined && standing !== 'down')
    const best = STANDINGS.find((standing) => up.some((one) => one.standing === standing))
    const isBetterElsewhere = elsewhere.get(name)?.some(({ isServing }) => isServing || best === undefined)
    if (best !== 'serving' && isBetterElsewhere) return 'agent'
    return up.flatMap(({ address = '', standing }) => (standing === best ? address : []))
  }
  return new Map([...here.keys(), ...elsewhere.keys()].map((name) => [name, wayOf(name)]))
}

function byName<T extends { names: readonly string[] }>(all: readonly T[]): Map<string, T[]> {
  const found = new Map<string, T[]>()
  for (const one of all) for (const name of one.names) found.getOrInsert(name, []).push(one)
  return found
}
