/** The sizes of packets in the tunnel. A narrow link may lie anywhere on a path, and may drop the ICMP errors that would reveal it. */

/** `min` is what IPv6 requires of every link, including the tunnel. `overhead` is what WireGuard adds over IPv6. */
export const MTU = { min: 1_280, max: 1_420, overhead: 80 }
/** Of IPv6 and TCP. */
const HEADERS_BYTES = 60

/** An nftables statement that keeps TCP's packets small enough for a link with the least MTU. They then need neither ICMP nor fragments. */
export const CLAMP_TCP = `tcp flags & (syn | rst) == syn tcp option maxseg size set ${MTU.min - MTU.overhead - HEADERS_BYTES}`
