/** Finds out which of this node's instances run an image that their tag no longer names, and fetches the new one. Neither changes what runs. */
import { decodeApp } from '../../../../protocols/run/app.ts'
import type { RequestOf } from '../../../../protocols/run/exchange.ts'
import type { Slot } from '../../../../protocols/run/instance.ts'
import { withTimeout } from '../../../base/abort.ts'
import { type AppImages, isSameTag } from '../images.ts'
import { inspect } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import type { Grants } from './grants.ts'
import type { Host } from './host.ts'
import type { Instance } from './instance.ts'
import type { Work } from './supply.ts'

/** However often members ask, a registry is asked about an image only this often. */
const KEPT_MS = 10_000
const LOOK_MS_MAX = 3_000

export type ImageUpdatesDeps = {
  host: Pick<Host, 'fit' | 'list' | 'note'>
  images: Pick<AppImages, 'pullAgain' | 'hasNewer'>
  podman: Podman
  grants: Pick<Grants, 'mayEnter'>
}

export class ImageUpdates {
  readonly #deps: ImageUpdatesDeps
  readonly #looks = new Map<string, Promise<boolean>>()

  constructor(deps: ImageUpdatesDeps) {
    this.#deps = deps
  }

  /** Resolves with the instances of that name that do not run the result. @throws {AgentError} */
  async pull({ name, app: outline, ageMs }: RequestOf<'pull'>, work: Work): Promise<Slot[]> {
    const { host, images, grants } = this.#deps
    const app = decodeApp(outline)
    await host.fit(name, app, work)
    const { image } = app
    if (image === undefined) return []
    const own = host
      .list()
      .filter((one) => one.assignment.name === name && isSameTag(one.app.image, image))
      .filter((one) => grants.mayEnter(work.asker, one.asked()))
    const isRecent = ({ assignment: { pulledMs = 0 } }: Instance) => Math.abs(Date.now() - pulledMs) < ageMs
    if (own.length > 0 && own.every(isRecent)) return []
    // So that the image stays for a rollback, also if an older agent has created the container.
    for (const one of own) host.note(one, { imageId: await this.#imageIdOf(one) })
    const newest = await images.pullAgain(image, work)
    for (const one of own) if (one.assignment.imageId === newest) host.note(one, { pulledMs: Date.now() })
    return own.filter(({ assignment }) => assignment.imageId !== newest).map(slotOf)
  }

  /** Leaves out those whose registry does not answer in time, and those that the asker may not update. */
  async outdated({ asker }: Work): Promise<Slot[]> {
    const all = this.#deps.host
      .list()
      .filter((one) => !one.assignment.unnamed && this.#deps.grants.mayEnter(asker, one.asked()))
    const answers = await Promise.all(all.map((one) => this.#hasNewer(one)))
    return all.filter((_, at) => answers[at]).map(slotOf)
  }

  /** Never rejects. */
  async #hasNewer(instance: Instance): Promise<boolean> {
    const { image } = instance.app
    if (image?.tag === undefined) return false
    const key = JSON.stringify([image, instance.assignment.imageId])
    const look = async () => {
      // The network's own tags cost no request.
      setTimeout(() => this.#looks.delete(key), image.registry === undefined ? 0 : KEPT_MS).unref()
      const id = image.digest === undefined ? await this.#imageIdOf(instance) : undefined
      return await this.#deps.images.hasNewer(image, id, withTimeout(LOOK_MS_MAX))
    }
    return await this.#looks.getOrInsertComputed(key, () => look().catch(() => false))
  }

  async #imageIdOf({ assignment: { imageId, container } }: Instance): Promise<string | undefined> {
    return imageId ?? (await inspect(this.#deps.podman, container))?.Image
  }
}

function slotOf({ assignment: { name, slot } }: Instance): Slot {
  return { name, slot }
}
