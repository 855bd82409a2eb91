/** Answers members' requests to list and delete this node's plain volumes. */
import { existsSync } from 'node:fs'
import { isDirectoryVolume } from '../../../../protocols/run/directory-volume.ts'
import { VOLUMES_MAX } from '../../../../protocols/run/exchange.ts'
import { AgentError } from '../../../base/error.ts'
import { SlotsByPeer } from '../../../base/slots.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { Podman } from '../podman/podman.ts'
import type { Work } from './supply.ts'
import type { Volumes } from './volumes.ts'

/** Lists under way, per member and in all. Any member may ask for one, and Podman reads every volume for each. */
const LISTINGS_MAX = { each: 1, all: 4 }

type Deps = {
  podman: Pick<Podman, 'socket'>
  volumes: Pick<Volumes, 'has' | 'list' | 'remove'>
  /** The instances that have the volume, including those that are being deployed. */
  usersOf: (volume: string) => { name: string; id: string }[]
}
type Asking = Pick<Work, 'asker' | 'signal'>

export class PlainVolumes {
  readonly #deps: Deps
  readonly #listings = new SlotsByPeer(LISTINGS_MAX.each, LISTINGS_MAX.all)

  constructor(deps: Deps) {
    this.#deps = deps
  }

  /** Those that the asker may use. @throws {AgentError} `limit` */
  async list(asking: Asking): Promise<string[]> {
    const names = (await this.#all(asking)).filter((name) => asking.asker.may(`volume:use ${name}`))
    if (names.length > VOLUMES_MAX) throw new AgentError('limit', `more than ${VOLUMES_MAX} volumes cannot be listed`)
    return names
  }

  /** Deletes a compose project's volumes, except those that are in use or stand for directories. Resolves with their names. */
  async purge(project: string, asking: Asking): Promise<string[]> {
    const { volumes, usersOf } = this.#deps
    const names = (await this.#all(asking)).filter(
      (name) => name.startsWith(`${project}--`) && !isDirectoryVolume(name),
    )
    for (const name of names) asking.asker.expect(`volume:use ${name}`)
    for (const name of names) if (usersOf(name).length === 0) await volumes.remove(name)
    const left = await this.#all(asking)
    return names.filter((name) => !left.includes(name))
  }

  /** Resolves with its name, or with none if there is no such volume. @throws {AgentError} `taken` if it is in use */
  async delete(name: string, asking: Asking): Promise<string[]> {
    const { volumes, usersOf } = this.#deps
    asking.asker.expect(`volume:use ${name}`)
    if (!(await this.#all(asking)).includes(name)) return []
    const users = usersOf(name)
    const distinct = (field: 'name' | 'id') => [...new Set(users.map((one) => one[field]))]
    if (users.length > 0)
      throw new AgentError('taken', `the volume ${name} is used by ${distinct('name').join(', ')}`, {
        next: `Run \`agent rm ${distinct('id').join(' ')}\` first.`,
      })
    await volumes.remove(name)
    if (!(await volumes.has(name))) return [name]
    throw new AgentError('taken', `a container still uses the volume ${name}`, { next: 'Try again in a minute.' })
  }

  /** A slot is held until Podman has answered, since it goes on working for an asker that has hung up. */
  async #all({ asker, signal }: Asking): Promise<string[]> {
    const { podman, volumes } = this.#deps
    // Every member is asked, and most run no containers.
    if (podman.socket === undefined || !existsSync(podman.socket)) return []
    const release = await this.#listings.take(peerIdOf(asker.member.key), signal)
    return await volumes.list().finally(release)
  }
}
