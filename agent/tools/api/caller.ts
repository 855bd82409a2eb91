/** Who makes a request, and what a route demands of callers that are not on this machine. */
import { AgentError } from '../../base/error.ts'

/** `admin` includes `read`. */
export type Right = 'read' | 'admin'

export type Access = {
  /**
   * The right that a remote caller needs. Without it, the route is only served on the local socket. A `read` route changes nothing, reveals no
   * secret or content, and asks no other node unless it says so.
   */
  remote?: Right
  /** Keeps a `read` route out of the event stream and the read-only dashboard. */
  asksPeers?: true
  /** The handler honours `caller.confinedTo`. Otherwise a member needs the right in every closed network that this node is in. */
  confines?: true
}

export type Caller =
  /** A user of the local socket, or the holder of an access token that such a user created. Both act for the whole node. */
  | { kind: 'local' | 'token'; confinedTo?: never }
  /** The holder of the read-only dashboard's link, who sees only the network that it is shared in. */
  | { kind: 'viewer'; confinedTo: { id: string; name: string } }
  | {
      kind: 'member'
      peerId: string
      /** Set if this node is also in networks where the member lacks the right. Nothing outside this one may be shown or changed. */
      confinedTo?: { id: string; name: string }
    }

/** Whether the caller may see what belongs to the network with this local name. */
export function sees({ confinedTo }: Caller, network: string | undefined): boolean {
  return confinedTo === undefined || confinedTo.name === network
}

/** The network that a request is about. @throws {AgentError} `not-found`, whether or not this node is in a network that the caller cannot see */
export function networkFor({ confinedTo }: Caller, named: string | undefined): string | undefined {
  if (confinedTo === undefined) return named
  if (named === undefined || named === confinedTo.name || confinedTo.id.startsWith(named)) return confinedTo.id
  throw new AgentError('not-found', `you can only see the network "${confinedTo.name}" on this node`)
}
