/**
 * What a gateway says first on each connection to the agent, which never connects to a gateway. Both always come from the same build.
 *
 * - `ready`: the agent writes lines `ID dial ADDRESS PORT` on this connection, each asking for a connection to a container.
 * - `dialled ID`: the bytes of that connection follow. `failed ID CODE`: there is none.
 * - To a line `ID link DEVICE ADDRESS`, it answers `dialled ID`, followed by the reason if it could not set up that link.
 * - `captured ADDRESS PORT`: the bytes of a container's connection follow.
 */

/** Padded with spaces, so that the reader takes none of the bytes that follow. */
export const GREETING_BYTES = 48

export function greeting(...words: (string | number)[]): string {
  return words.join(' ').padEnd(GREETING_BYTES).slice(0, GREETING_BYTES)
}
