/**
 * The content engine, assembled: the blob store, fetching from peers, and serving them. It serves nobody until open().
 */

import type { Digest } from '../../../protocols/artifact/artifact.ts'
import { fromHex } from '../../../protocols/hex.ts'
import type { BlobUse } from '../../../protocols/pieces/exchange.ts'
import { signList } from '../../../protocols/pieces/list-statement.ts'
import { PIECE_BYTES } from '../../../protocols/pieces/tree.ts'
import { RecentWarnings } from '../../tools/health/recent-warnings.ts'
import type { Context } from '../context.ts'
import type { Gate } from '../mesh/admission/gate.ts'
import type { Host } from '../mesh/host.ts'
import { BulkConnections } from './bulk/connections.ts'
import { BulkServer } from './bulk/server.ts'
import type { Fault } from './content.ts'
import { Downloads } from './downloads.ts'
import { Fetcher } from './fetch/fetcher.ts'
import { type Lie, Lies } from './fetch/lies.ts'
import { MinimumRate } from './fetch/minimum-rate.ts'
import { PassThrough } from './fetch/pass-through.ts'
import { SharedFetches } from './fetch/shared-fetches.ts'
import { Holders } from './holders.ts'
import { Holdings } from './holdings.ts'
import { OpenAndClosed } from './open-and-closed.ts'
import { ProtocolTraffic } from './serve/protocol-traffic.ts'
import { Recipients } from './serve/recipients.ts'
import { PieceServer, type PieceServerInit } from './serve/server.ts'
import { Uploads } from './serve/uploads.ts'
import { BlobIndex } from './store/blob-index.ts'
import { Blobs } from './store/blobs.ts'
import { PieceLists } from './store/piece-lists.ts'
import { Pins } from './store/pins.ts'

type ContentKeys = {
  quotaBytes: number
  /** Bytes per second to peers; undefined for no limit. */
  uploadRateBytes: number | undefined
  /** Undefined turns bulk connections off in both directions. */
  lanePort: number | undefined
  /** Multiaddrs that libp2p listens on. Bulk connections use the same hosts. */
  listen: readonly string[]
}

type ContentDeps = {
  host: Host
  /** Networks are given by their ids. */
  access: {
    gate: Pick<Gate, 'isMember'>
    mayFetch(peerId: string, network: string, verbs?: readonly string[]): boolean
    couldFetch(peerId: string, network: string): boolean
    mayAsk(peerId: string, network: string): boolean
    noteLie(lie: Lie): void
    isRevoked(peerId: string): boolean
  }
  /** Everything that holds blobs, in the order in which it is asked. */
  holders: (blobs: Blobs) => ConstructorParameters<typeof Holdings>[0]
}

/** What a feature knows about its own blobs. */
type BlobKind = {
  /** Held while the blob is fetched as a file or a NAR. */
  guardFile?: (digest: Digest, network: string) => Disposable
  /**
   * The verbs that each entitle a peer to the blob, in place of `content:fetch`. With none, nobody may fetch it.
   * Undefined if it is not of this kind. Without `use`, the peer only asks whether the blob is here.
   */
  verbs?(digest: Digest, network: string, use?: BlobUse): string[] | undefined
  /** The blob's name, for people. */
  describe?(digest: Digest): string | undefined
}

export type Content = Awaited<ReturnType<typeof startContent>>

export async function startContent(context: Context<ContentKeys>, { host, access, holders }: ContentDeps) {
  const { config, state, db, key, log, stack } = context
  const { quotaBytes, lanePort: port } = config
  const [streams, self, { isMember }] = [host, host.peerId, access.gate]
  const { onFault, onLie, verbsOf, ...rules } = contentRules(context, access)
  const { mayFetch, guardFile } = rules

  const lists = new PieceLists(db)
  const index = new BlobIndex(db)
  const blobs = stack.use(Blobs.open({ directory: state.file('blobs'), index, lists, quotaBytes, log }))
  const holdings = new Holdings(holders(blobs))
  const pins = new Pins({ db, index, blobs })
  stack.use(index.notes)
  const hostOf = (peerId: string) => host.hostOf(peerId)
  const sharing = { rateBytes: config.uploadRateBytes, isMember, hostOf }
  const uploads = stack.use(new Uploads(sharing))
  const protocolTraffic = stack.use(new ProtocolTraffic(sharing))
  host.useOutputLimit(protocolTraffic)

  const bulk = port === undefined ? undefined : stack.use(new BulkConnections({ streams, hostOf, log }))
  const mayAsk = access.mayAsk.bind(access)
  const downloads = new Downloads()
  const fetching = { streams, downloads, log, onFault }
  const minimumRate = new MinimumRate()
  const reach = host.ensureConnected.bind(host)
  const rights = { mayAsk, couldFetch: access.couldFetch.bind(access) }
  const fetcher = stack.use(
    new Fetcher({ ...fetching, ...rights, blobs, self, ...(bulk && { bulk }), reach, onLie, guardFile, minimumRate }),
  )

  const sign: PieceServerInit['sign'] = (digest, network, { sizeBytes, root }) => {
    // The digest of a single piece is its own list.
    if (sizeBytes <= PIECE_BYTES) return undefined
    const facts = { network: fromHex(network), digest: fromHex(digest), sizeBytes, root }
    return signList({ ...facts, issued: Date.now() }, key)
  }
  const onServed = index.notes.served.bind(index.notes)
  const arriving = fetcher.arriving.bind(fetcher)
  const onAsked = fetcher.heard.bind(fetcher)
  const recipients = new Recipients()
  const [turn, handshake] = [host.turn.bind(host), host.handshake.bind(host)]
  const server = {
    streams,
    holdings,
    lists,
    mayFetch,
    arriving,
    onAsked,
    uploads,
    protocolTraffic,
    recipients,
    onServed,
    sign,
    isMember,
    pay: (peerId: string, costMs: number) => (isMember(peerId) ? undefined : turn(peerId, costMs)),
    log,
  }
  const pieces = stack.use(await PieceServer.start(server))
  const hosts = [...new Set(config.listen.flatMap((address) => /^\/ip[46]\/([^/]+)\/tcp\//.exec(address)?.[1] ?? []))]
  const bulkServer =
    port === undefined
      ? undefined
      : stack.use(await BulkServer.start({ streams, pieces, isMember, hostOf, turn, handshake, hosts, port, log }))

  const passThrough = stack.use(new PassThrough(fetching))
  const gives = (digest: Digest, network: string) =>
    blobs.has(digest) && new Set(holdings.networksOf(digest)).has(network)
  const shared = stack.use(new SharedFetches({ self, mayFetch, gives, fetcher, log }))
  return {
    blobs,
    holdings,
    /**
     * Whether the blob is served in the network under `content:fetch`, rather than as part of an image or not at all.
     */
    isFileIn: (digest: Digest, network: string) =>
      new Set(holdings.networksOf(digest)).has(network) &&
      (verbsOf(digest, network, { repository: '' })?.includes('content:fetch') ?? true),
    holders: stack.use(new Holders(host, log)),
    pins,
    fetcher,
    minimumRate,
    passThrough,
    shared,
    downloads,
    uploads,
    protocolTraffic,
    recipients,
    pieces,
    bulkServer,
    ...rules,
  }
}

/** Who may fetch a blob, and what is remembered about peers that deliver bad content. */
function contentRules({ db, log }: Context, access: ContentDeps['access']) {
  const kinds: BlobKind[] = []
  const lies = new Lies(db)
  const faults = new OpenAndClosed(() => new RecentWarnings())
  let isOpen = false
  const describe = (digest: Digest) => kinds.flatMap((kind) => kind.describe?.(digest) ?? [])[0] ?? `blob ${digest}`
  const verbsOf = (digest: Digest, network: string, use?: BlobUse) =>
    kinds.map((kind) => kind.verbs?.(digest, network, use)).find((some) => some !== undefined)
  const noteFault = (peerId: string, about: string, reason: string, next?: string, isResolved?: () => boolean) =>
    faults[access.gate.isMember(peerId) ? 'closed' : 'open'].set(
      `${peerId} ${about}`,
      {
        code: 'peer.fault',
        message: `rejected data from ${peerId}: ${about}: ${reason}`,
        next:
          next ?? 'The data was discarded, and other peers are tried. If you know who runs that node, let them know.',
      },
      () => access.isRevoked(peerId) || isResolved?.() === true,
    )
  return {
    lies,
    faults,
    describe,
    noteFault,
    verbsOf,
    guardFile: (digest: Digest, network: string): Disposable => {
      const guards = new DisposableStack()
      for (const kind of kinds) guards.use(kind.guardFile?.(digest, network))
      return guards
    },
    register: (kind: BlobKind) => void kinds.push(kind),
    /** Call once all kinds are registered: before that, a private blob would pass for an ordinary one. */
    open: () => {
      isOpen = true
    },
    mayFetch: (peerId: string, network: string, digest: Digest, use?: BlobUse) => {
      // First, so that the time taken tells an outsider nothing about the network's content.
      if (!isOpen || !access.mayAsk(peerId, network)) return false
      const verbs = verbsOf(digest, network, use)
      return verbs?.length !== 0 && access.mayFetch(peerId, network, verbs)
    },
    onFault: ({ peerId, digest, reason }: Fault) => noteFault(peerId, describe(digest), reason),
    onLie: (lie: Lie) => {
      if (!lies.keep(lie)) return
      const { peerId, digest, bytes } = lie
      log.warn({ peerId, digest, signed: Buffer.from(bytes).toString('base64url') }, 'blob.lie')
      access.noteLie(lie)
    },
  }
}
