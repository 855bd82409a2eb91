/**
 * What a gateway says first on each connection to the agent, which never connects to a gateway. Both always come from the same build.
 *
 * - `ready`: the agent writes lines of JSON on this connection, `[ID, VERB, ...ARGUMENTS]`. A verb of `Calls` is answered by a line
 *   `[ID, RESULT, FAULT]`. The verb `dial`, with an address and a port, asks for a connection to a container.
 * - `dialled ID`: the bytes of that connection follow. `failed ID CODE`: there is none.
 * - `captured ADDRESS PORT`: the bytes of a container's connection follow.
 */

/** Padded with spaces, so that the reader takes none of the bytes that follow. */
export const GREETING_BYTES = 48

/** All that the gateway of a subnet needs to know. */
export type Plan = {
  /** Where the address of each name leads: to one of these containers, or through the agent. The other addresses refuse connections. */
  routes: { address: string; to: string[] | 'agent' }[]
  /** `as` is the address that its packets seem to come from. DNS answers it from `hosts`, or else asks `servers`, by default the machine's. */
  containers: { address: string; as?: string | undefined; hosts: string; servers?: string[] | undefined }[]
}

/** The TCP ports on which a container listens, and how many connections to them are open. */
export type Sockets = { ports: number[]; clients: number }

export type Calls = {
  follow(plan: Plan): void
  /** Gives a device in its namespace an IPv6 address, and brings it up. */
  setUpLink(device: string, address: string): void
  /** Makes a loopback address of its namespace lead to `to`, by the link that has the address `source`. */
  divert(from: string, to: string, source: string): void
  sockets(): Sockets
}

export function greeting(...words: (string | number)[]): string {
  return words.join(' ').padEnd(GREETING_BYTES).slice(0, GREETING_BYTES)
}
