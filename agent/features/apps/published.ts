/**
 * Apps as artifacts. An app runs with the rights of whoever starts it, not of its publisher. So the user is told whose it is and what it gets,
 * a name is not enough for one that is dangerous or gets more than its publisher could, and a stranger's is found only when the open network is
 * asked for.
 */
import { randomUUID } from 'node:crypto'
import { blobOf, manifestCid } from '../../../protocols/artifact/artifact.ts'
import { WireError } from '../../../protocols/error.ts'
import { APP_BYTES_MAX, type App, decodeApp, sourceText } from '../../../protocols/run/app.ts'
import { AgentError } from '../../base/error.ts'
import { TEMPORARY_PIN } from '../../engine/content/content.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import type { Network } from '../../engine/networks/network.ts'
import type { Artifact } from '../artifacts/artifacts.ts'
import { cidOf } from '../artifacts/cid-text.ts'
import { networkToPublish } from '../artifacts/destination.ts'
import { viewOf } from '../artifacts/feature.ts'
import type { PublishResult } from '../artifacts/schemas.ts'
import { readWhole } from '../artifacts/stored-manifests.ts'
import { resolveVersion } from '../artifacts/versions.ts'
import type { Origin } from './deploy.ts'
import { isPrivileged } from './host/rights.ts'
import { NetworkContent, type NetworkContentDeps } from './network-content.ts'
import type { AppPublication } from './schemas.ts'
import { wantsOf, wantsText } from './wants.ts'

/** Variables and files that a refusal names. */
const NAMED_MAX = 8

type Wanted = { ref: string; network: Network; from: string | undefined }

export class PublishedApps {
  readonly #deps: NetworkContentDeps

  constructor(deps: NetworkContentDeps) {
    this.#deps = deps
  }

  /** `home` is the network in which the app runs. @throws {AgentError} `usage` */
  async publish(manifest: Uint8Array, home: Network, asked: AppPublication & { name: string }, signal: AbortSignal) {
    const { networks, content, catalog } = this.#deps
    const network = networkToPublish(networks, asked.network ?? home.name)
    const app = decodeApp(manifest)
    if (network !== home && isBound(app))
      throw new AgentError('usage', `${asked.ref} needs ${sourceText(app)}, which only ${home.name} has`, {
        next: `Publish it with --network ${home.name}, or run it from the image of a public registry.`,
      })
    const secrets = [...Object.keys(app.variables ?? {}), ...(app.files ?? []).map(({ path }) => path)]
    if (secrets.length > 0 && !asked.withSecrets) {
      const readers = network.id === OPEN_NETWORK_ID ? 'everybody' : `the members of ${network.name}`
      const named = `${secrets.slice(0, NAMED_MAX).join(', ')}${secrets.length > NAMED_MAX ? ' and more' : ''}`
      throw new AgentError(
        'usage',
        `publishing ${asked.ref} would show its variables and files to ${readers}: ${named}`,
        {
          next: 'If they may read all of that, add --with-secrets.',
        },
      )
    }
    const pin = `${TEMPORARY_PIN}${randomUUID()}`
    try {
      const { digest, sizeBytes } = await content.blobs.write(undefined, [manifest], signal, { pin })
      const description = asked.description ?? `runs ${sourceText(app)}`
      const body = { type: 'app', cid: manifestCid(manifest), sizeBytes, description } as const
      const entry = catalog.publications.of(network).publish({ name: asked.name, body, blobs: [digest] })
      return { artifact: viewOf(entry, networks), announcedTo: network.connected().length } satisfies PublishResult
    } finally {
      content.blobs.setPins(pin, [])
    }
  }

  has(ref: string, network: Network): boolean {
    return this.#deps.catalog.catalogs.has(ref.replace(/@\d+$/, ''), network.id)
  }

  /** For a reference that the network does not have. */
  #missing(ref: string, network: Network): AgentError {
    const other = this.#deps.networks.list().find((one) => one !== network && this.has(ref, one))
    if (other === undefined)
      return new AgentError('not-found', `${network.name} has no app ${ref}`, {
        next: `\`agent search app\` lists the published apps. For an image, write \`agent run --image ${ref}\`.`,
      })
    const who = other.id === OPEN_NETWORK_ID ? 'strangers do, in the open network' : `${other.name} does`
    return new AgentError('not-found', `nobody in ${network.name} publishes ${ref}; ${who}`, {
      next: `\`agent show ${ref} --network ${other.name}\` shows who. If you trust them, add \`--from ${other.name}\`.`,
    })
  }

  /** The manifest of an app that is to run in `network`. @throws {AgentError} */
  async get({ ref, network, from }: Wanted, note: (text: string) => void, signal: AbortSignal) {
    const { networks } = this.#deps
    const source = from === undefined ? network : networks.find(from)
    if (!this.has(ref, source)) throw this.#missing(ref, source)
    const content = new NetworkContent(source, this.#deps)
    const entry = resolveVersion(ref, (named, by) => content.artifacts.resolve(named, by))
    const { type } = entry.body
    const mistyped = new AgentError('usage', `${ref} is published as "${type}", not as an app`, {
      next: type === 'nix' ? `Run \`agent run --env-path ${ref} -- COMMAND\`.` : `\`agent get ${ref}\` fetches it.`,
    })
    // Anyone can publish a record for a CID, with any type.
    const publisher = cidOf(ref) === undefined ? entry.peerId : undefined
    if (type !== 'app' && (publisher !== undefined || type === 'file')) throw mistyped
    const isCredited = content.artifacts.isCredited(ref, entry)
    const isStranger = source.id === OPEN_NETWORK_ID
    const other = isStranger ? `a stranger (${entry.peerId})` : (entry.nodeName ?? entry.peerId)
    if (isStranger && !entry.isOwn) note(`Fetching ${entry.name} from ${other}`)
    const { manifest, app } = await fetchApp(content, entry, publisher, signal).catch((error: unknown) => {
      throw type === 'app' || signal.aborted ? error : mistyped
    })
    if (source !== network && isBound(app))
      throw new AgentError(
        'not-allowed',
        `${ref} comes from ${source.name}, so it cannot use ${sourceText(app)} of ${network.name}`,
      )
    const who = entry.isOwn ? 'this machine' : other
    const text = `${entry.name} was published by ${who}; it ${wantsText(app)}`
    const next = `To allow that, run it by its CID: ${entry.cid}`
    const isChosen = entry.isOwn || cidOf(ref) !== undefined
    if (!isChosen && (source === network ? isPrivileged(app) : wantsOf(app).length > 0))
      throw new AgentError('not-allowed', text, { next })
    note(text)
    if (publisher !== undefined && isCredited) source.records.noteUse(publisher)
    const origin: Origin | undefined = isChosen
      ? undefined
      : { authors: [entry.peerId], text, next, isForeign: source !== network }
    return { manifest, origin }
  }
}

async function fetchApp(
  content: NetworkContent,
  { body: { cid }, name }: Artifact,
  publisher: string | undefined,
  signal: AbortSignal,
) {
  const { digest } = blobOf(cid)
  using held = content.hold()
  await held.fetch({ digest, sizeBytesMax: APP_BYTES_MAX }, { cid, what: name, publisher }, signal)
  const manifest = await readWhole(held, digest, signal)
  try {
    return { manifest, app: decodeApp(manifest) }
  } catch (cause) {
    if (!(cause instanceof WireError)) throw cause
    throw new AgentError('corrupt', `${name} is not a valid app: ${cause.message}`, {
      cause,
      next: 'If its publisher has a newer agent, upgrade this one.',
    })
  }
}

/** Whether it names content of the network in which it runs. */
function isBound({ image, environments }: App): boolean {
  return environments !== undefined || image?.registry === undefined
}
