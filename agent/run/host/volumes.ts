/** Named volumes: directories that Podman keeps on this node, per network. They outlive the instances that use them. */
import { AgentError } from '../../error.ts'
import type { Podman } from '../../podman/podman.ts'
import { OWNER_LABEL } from './container-spec.ts'
import type { Supply } from './supply.ts'

export class Volumes implements Supply {
  readonly #podman: Podman
  readonly #owner: string

  constructor(podman: Podman, owner: string) {
    this.#podman = podman
    this.#owner = owner
  }

  prepare: NonNullable<Supply['prepare']> = async ({ app: { volumes = [] }, step, undo }, spec) => {
    for (const { name, path, readOnly } of volumes) {
      const Name = this.#nameOf(name)
      spec.volumes.push({ Name, Dest: path, Options: [readOnly ? 'ro' : 'rw'] })
      if (await this.has(name)) continue
      step(`creating the empty volume ${name}`)
      await this.#podman.call('POST', '/volumes/create', { json: { Name, Label: { [OWNER_LABEL]: this.#owner } } })
      undo.defer(() => this.remove(name))
    }
  }

  async has(name: string): Promise<boolean> {
    return (await this.#podman.find('GET', `/volumes/${this.#nameOf(name)}/json`)) !== undefined
  }

  async list(): Promise<string[]> {
    const prefix = this.#nameOf('')
    const all = await this.#podman.call<{ Name: string }[]>('GET', '/volumes/json')
    return all.flatMap(({ Name }) => (Name.startsWith(prefix) ? [Name.slice(prefix.length)] : []))
  }

  /** Deletes a volume with its data, unless a container uses it. */
  async remove(name: string): Promise<void> {
    await this.#podman.find('DELETE', `/volumes/${this.#nameOf(name)}`).catch((error: unknown) => {
      if (!(error instanceof AgentError && error.code === 'taken')) throw error
    })
  }

  #nameOf(name: string): string {
    return `${this.#owner}-volume-${name}`
  }
}
