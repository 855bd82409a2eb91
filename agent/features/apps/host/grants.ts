/**
 * Judges an app that somebody asked for earlier by the grants of today. Nobody gains rights by entering another member's app, and no app gains
 * any because another member starts it. See protocols/run/spec.md.
 */

import type { Member } from '../../../../protocols/membership/certificate.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import type { App, Image } from '../../../../protocols/run/app.ts'
import { WHY_LENGTH_MAX } from '../../../../protocols/run/instance.ts'
import { AgentError } from '../../../base/error.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { allowHint } from '../../../engine/credentials/missing-right.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Assignment } from './assignments.ts'
import { type Asker, verbsFor } from './rights.ts'

/** An app under a name, and the peer id of the member that deployed it. `imageVolumes` hold the `VOLUME`s of its image, once that is known. */
export type Asked = Pick<Assignment, 'name' | 'askedBy' | 'authors' | 'imageVerbs'> & {
  app: App
  imageVolumes?: readonly string[] | undefined
}

/** Peer ids. `members` is what `membersAmong` has said of the `authors`. */
export type Authors = { authors: readonly string[]; members: readonly string[] }

type Lack = { verb: string; missing: string }

export type GrantsDeps = {
  network: ClosedNetwork
  images: { verbsFor(image: Image, how: { mayBePrivate: boolean }): string[] }
  /** The apps of that name on this node, including those that are being deployed. */
  appsCalled: (name: string) => Asked[]
}

export class Grants {
  readonly #deps: GrantsDeps

  constructor(deps: GrantsDeps) {
    this.#deps = deps
  }

  /** Whether a member has all that the app uses. */
  mayEnter(asker: Asker, asked: Asked): boolean {
    const peerId = peerIdOf(asker.member.key)
    if (peerId === this.#deps.network.self) return true
    return (
      this.verbsFor(asked, peerId).every((verb) => asker.may(verb)) &&
      this.missingService(asker.member, asked) === undefined
    )
  }

  /** What a member needs for all that the app uses: what its image needed when it was pulled, and what this node has learnt since. */
  verbsFor({ name, app, askedBy, imageVerbs, imageVolumes = [] }: Asked, peerId: string): string[] {
    // An older agent may have pulled it with a login.
    const mayBePrivate = imageVerbs === undefined && peerId !== askedBy
    const image = app.image ? [...(imageVerbs ?? []), ...this.#deps.images.verbsFor(app.image, { mayBePrivate })] : []
    const volumes = imageVolumes.map((volume) => `volume:use ${volume}`)
    const shared = this.#ownersOf(app).flatMap((owner) => this.verbsFor(owner, peerId))
    return [...verbsFor(name, app), ...shared, ...volumes, ...image, ...(app.environments ? ['content:fetch'] : [])]
  }

  /** Whoever is in an app's network reaches its loopback, and all that it reaches. One that shares another's has none to share. */
  #ownersOf({ networkOf }: App): Asked[] {
    return networkOf === undefined ? [] : this.#deps.appsCalled(networkOf).filter(({ app }) => !app.networkOf)
  }

  /**
   * As `expect`, for those whom the asker has the app from. They need not be members, and so need no `image:pull`. Only the `members` among them
   * have grants: the app does not depend on the others later.
   *
   * @throws {AgentError} `not-allowed`
   */
  expectOfAuthors({ authors, members }: Authors, verb: string): void {
    if (verb.startsWith('image:pull ')) return
    const why = verb.startsWith('volume:') ? 'the image keeps its data in a volume' : 'the image may be private'
    for (const author of authors) {
      if (!members.includes(author))
        throw new AgentError('not-allowed', `${why}, and the app’s author ${author} is not a member`, {
          next: `If you trust the app with ${verb}, run it by its CID.`,
        })
      this.#expectOf(author, this.authorOf(author), verb, why)
    }
  }

  /** For what only the pull of an image shows. `why` says what that is. @throws {AgentError} `not-allowed` */
  expect(askedBy: string, verb: string, why: string): void {
    this.#expectOf(askedBy, this.memberOf(askedBy), verb, why)
  }

  #expectOf(peerId: string, member: Member | undefined, verb: string, why: string): void {
    const { network } = this.#deps
    if (peerId === network.self || (member && network.membership.allows(member, verb))) return
    const name = network.nameOf(peerId)
    throw new AgentError('not-allowed', `${why}, and ${name} does not have ${verb}`, {
      next: allowHint(name, verb, network.name),
    })
  }

  /** Undefined once it has been revoked, has left or has expired. It need not be online. */
  memberOf(peerId: string): Member | undefined {
    const { network } = this.#deps
    if (peerId === network.self) return network.membership.self
    return network.memberOf(peerId) ?? [network.members.get(peerId)].find((one) => one?.hasLeft === false)
  }

  /** Why the app's asker, or one of its authors, could not deploy it here today; undefined if all could. */
  lapseOf(asked: Asked): string | undefined {
    const { askedBy } = asked
    return this.#authorsLapse(asked) ?? this.#lapse(asked, askedBy, this.memberOf(askedBy), 'was deployed by')
  }

  #authorsLapse(asked: Asked): string | undefined {
    return asked.authors?.map((one) => this.#lapse(asked, one, this.authorOf(one), 'came from')).find(Boolean)
  }

  /** One that has merely left still counts: people move apps off a machine before it leaves. */
  authorOf(peerId: string): Member | undefined {
    return this.memberOf(peerId) ?? this.#deps.network.members.get(peerId)
  }

  #lapse(asked: Asked, peerId: string, member: Member | undefined, relation: string): string | undefined {
    const { network } = this.#deps
    if (peerId === network.self) return undefined
    if (member === undefined) return `it ${relation} ${peerId}, which is no longer a member`
    const lost = [`run:start ${asked.name}`, ...this.verbsFor(asked, asked.askedBy)].find(
      (verb) => !network.membership.allows(member, verb),
    )
    const shared = asked.app.networkOf === undefined ? undefined : this.missingService(member, asked)?.verb
    if ((lost ?? shared) === undefined) return undefined
    return `it ${relation} ${network.nameOf(peerId)}, which no longer has ${lost ?? shared}`.slice(0, WHY_LENGTH_MAX)
  }

  /**
   * Those of an app's authors that it depends on from now on. A publisher in another network has no membership to lose. Only the asker can say
   * that it is one, since a member can seem to be none for a moment.
   *
   * @throws {AgentError} `not-allowed` if another author is no longer a member
   */
  membersAmong({ authors = [], foreign }: { authors?: readonly string[]; foreign?: true }): string[] {
    const gone = authors.filter((author) => this.authorOf(author) === undefined)
    if (gone.length > 0 && !foreign)
      throw new AgentError('not-allowed', `the app came from ${gone[0]}, which is no longer a member`, {
        next: 'If you trust the app, name it by its id or CID.',
      })
    return authors.filter((author) => !gone.includes(author))
  }

  /**
   * Whether a container may run on when `heir` deploys the same app. It holds whatever its asker and authors have left in it, which must gain nothing by that.
   */
  mayPassTo(heir: string, asked: Asked): boolean {
    if (this.#authorsLapse(asked) !== undefined) return false
    if (heir !== asked.askedBy && this.lapseOf(asked) !== undefined) return false
    const others = [asked.askedBy, ...(asked.authors ?? [])].filter((one) => one !== heir)
    return others
      .map((one) => this.authorOf(one))
      .every((member) => member && this.missingService(member, { app: asked.app, askedBy: heir }) === undefined)
  }

  /**
   * The app connects to services with its asker's grants. Returns what `member` lacks of those, if anything.
   *
   * What is offered now counts for nothing: members can change that, and a process can wait. For the same reason, an asker that is not known
   * now may have any grant, and labels that a delegate removed may return.
   */
  missingService(member: Member, { app, askedBy }: Omit<Asked, 'name'>): Lack | undefined {
    const { network } = this.#deps
    const { uses = [] } = app
    if (uses.length === 0)
      return this.#ownersOf(app)
        .map((owner) => this.missingService(member, owner))
        .find(Boolean)
    const { membership, known } = network
    const present = this.memberOf(askedBy)
    const asker = present && (sameBytes(present.key, member.key) ? present : known.restored(present))
    const self = known.restored(membership.self)
    // The member and the asker are compared at the same labels, so a grant that both would regain is no obstacle.
    const offerers = network.members.list().flatMap((one) => [one, known.restored(one)])
    for (const service of uses) {
      const verb = `service:connect ${service}`
      for (const to of offerers) {
        if (!sameBytes(to.key, self.key) && !membership.couldAllow(to, self, `service:offer ${service}`)) continue
        const decision = membership.decide(member, to, verb)
        if (decision.allowed || sameBytes(member.key, to.key)) continue
        if (asker === undefined || sameBytes(asker.key, to.key) || membership.couldAllow(asker, to, verb))
          return { verb, missing: decision.missing }
      }
    }
    return undefined
  }
}
