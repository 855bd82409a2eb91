/** Two of a pool, queue or cache: one for the open network and one for all closed ones, so that strangers cannot use up what members need. */
import { OPEN_NETWORK_ID } from './publication-key.ts'

export type Side = 'open' | 'closed'

/** `network` is a hex id. Work that involves no network counts as closed. */
export function sideOf(network: string | undefined): Side {
  return network === OPEN_NETWORK_ID ? 'open' : 'closed'
}

export class OpenAndClosed<T> {
  readonly open: T
  readonly closed: T

  constructor(make: () => T) {
    this.open = make()
    this.closed = make()
  }

  get both(): T[] {
    return [this.closed, this.open]
  }

  of(network: string | undefined): T {
    return this[sideOf(network)]
  }
}
