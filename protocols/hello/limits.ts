/** Apart from messages.ts, so that commands can import it without loading zod. */

/** The closed networks that a node can be in. A hello always has this many tags, which hides the real number. */
export const NETWORKS_MAX = 16
