/**
 * The state of one state-of-the-world xDS stream: the client's subscriptions and the versions sent to it. See
 * https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol
 *
 * Resources are sent on the first request for their kind, when the client adds names, and when they change. A NACK is logged, and the rejected
 * version is not sent again. Requests with a stale nonce are ignored.
 */
import type { Log } from '../../../base/log.ts'
import { printable } from '../../../base/printable.ts'
import type { Directory } from './directory.ts'
import type { Json } from './protobuf.ts'
import { boundedNames, type Snapshot, snapshotOf } from './resources.ts'
import { RESOURCE_KINDS, type ResourceKind, TYPE_URLS } from './xds-schema.ts'

/** Limits client-supplied text in the log. */
const REASON_LENGTH_MAX = 500

/** Decoded but not yet validated. */
export type XdsRequest = {
  type_url?: string
  resource_names: string[]
  response_nonce?: string
  error_detail?: { message?: string }
  node?: { id?: string }
}
export type XdsResponse = Json & {
  version_info: string
  resources: Snapshot['resources']
  type_url: string
  nonce: string
}

/** Kinds for which an empty name list is a wildcard. For the others, it means none. */
const WITH_ALL: readonly ResourceKind[] = ['clusters', 'listeners']
const ALL = '*'

type Watch = { names: readonly string[] | 'all'; version: string | undefined; nonce: string }

export class XdsSession {
  readonly #watches = new Map<ResourceKind, Watch>()
  readonly #directory: Directory
  readonly #send: (response: XdsResponse) => void
  readonly #log: Log
  #node = ''
  #sent = 0
  #isChangeQueued = false
  /** Responses are built one at a time, each from the current state. */
  #work: Promise<void> = Promise.resolve()

  constructor(directory: Directory, send: (response: XdsResponse) => void, log: Log) {
    this.#directory = directory
    this.#send = send
    this.#log = log
  }

  /** Handles a request and responds if necessary. `only` is the resource kind of a non-aggregated stream. */
  request(request: XdsRequest, only?: ResourceKind): Promise<void> {
    // An async method would keep the request, which can take megabytes, until it has responded.
    const kind = this.#subscribe(request, only)
    return kind === undefined ? Promise.resolve() : this.#enqueue(() => this.#update(kind))
  }

  /** Returns the kind that needs a response, if any. */
  #subscribe(request: XdsRequest, only: ResourceKind | undefined): ResourceKind | undefined {
    const kind = only ?? RESOURCE_KINDS.find((one) => TYPE_URLS[one] === request.type_url)
    // Ignore other kinds, such as secrets and runtimes: an empty response would delete those that the client has.
    if (kind === undefined) return
    // A slice would keep the whole string in memory.
    this.#node ||= structuredClone(printable((request.node?.id ?? '').slice(0, REASON_LENGTH_MAX)))
    const watch = this.#watches.get(kind)
    const names = wantedOf(kind, request.resource_names, watch)
    const nonce = request.response_nonce ?? ''
    if (watch !== undefined && nonce !== '' && nonce !== watch.nonce) return
    if (request.error_detail !== undefined) {
      const reason = printable(request.error_detail.message ?? '').slice(0, REASON_LENGTH_MAX)
      this.#log.warn({ node: this.#node, kind, version: watch?.version, reason }, 'xds.refused')
    }
    if (watch !== undefined && String(watch.names) === String(names)) return
    // Unsubscribing needs no response.
    const isLess = watch !== undefined && names !== 'all' && isPart(names, watch.names)
    this.#watches.set(kind, { names, version: isLess ? watch.version : undefined, nonce: watch?.nonce ?? '' })
    return isLess ? undefined : kind
  }

  /** Sends any resources that have changed, and resolves when done. */
  async changed(): Promise<void> {
    if (this.#isChangeQueued) return await this.#work
    this.#isChangeQueued = true
    await this.#enqueue(async () => {
      this.#isChangeQueued = false
      for (const kind of RESOURCE_KINDS) await this.#update(kind)
    })
  }

  #enqueue(work: () => Promise<void>): Promise<void> {
    this.#work = this.#work.then(work).catch((error: unknown) => this.#log.error({ err: error }, 'xds.failed'))
    return this.#work
  }

  async #update(kind: ResourceKind): Promise<void> {
    const watch = this.#watches.get(kind)
    if (watch === undefined) return
    const { version, resources } = await snapshotOf(kind, watch.names, 'ads', this.#directory)
    // If the subscription changed in the meantime, it gets its own update.
    if (this.#watches.get(kind) !== watch || version === watch.version) return
    this.#sent += 1
    watch.version = version
    watch.nonce = `${this.#sent}`
    this.#send({ version_info: version, resources, type_url: TYPE_URLS[kind], nonce: watch.nonce })
  }
}

/** An empty list is a wildcard, unless the client is unsubscribing from explicit names. */
function wantedOf(kind: ResourceKind, names: readonly string[], watch: Watch | undefined): readonly string[] | 'all' {
  const mayWantAll = WITH_ALL.includes(kind)
  if (mayWantAll && (names.includes(ALL) || (names.length === 0 && (watch === undefined || watch.names === 'all'))))
    return 'all'
  return boundedNames(names)
}

function isPart(names: readonly string[], of: readonly string[] | 'all'): boolean {
  const all = new Set(of === 'all' ? [] : of)
  return names.every((name) => all.has(name))
}
