/**
 * The deployments in one network whose containers may run although no assignment names them. They are stored before they start, so that their
 * volumes stay reserved if the agent restarts while Podman hangs: two versions of a database must never write to the same files.
 */
import type { Assignments, Deployment } from './assignments.ts'

export class Unfinished {
  readonly #assignments: Assignments
  readonly #network: string
  /** Those that Podman has failed to remove, or that a restart has interrupted, by container. */
  readonly #abandoned: Map<string, Deployment>

  constructor(assignments: Assignments, network: string) {
    this.#assignments = assignments
    this.#network = network
    this.#abandoned = new Map(this.list().map((one) => [one.container, one]))
  }

  /** Storing its assignment finishes it. */
  begin(deployment: Deployment): void {
    this.#assignments.putUnfinished(this.#network, deployment)
  }

  abandon(deployment: Deployment): void {
    this.#abandoned.set(deployment.container, deployment)
  }

  /** Call once their containers cannot run. */
  forget(deployments: readonly Deployment[]): void {
    for (const { container } of deployments) {
      this.#abandoned.delete(container)
      try {
        this.#assignments.deleteUnfinished(container)
      } catch {
        // On a full disk, the sweep must go on to free space. The next one tries again.
      }
    }
  }

  list(): Deployment[] {
    return this.#assignments.listUnfinished(this.#network)
  }

  /** The names of the apps that were abandoned. */
  get abandoned(): string[] {
    return [...new Set(this.#abandoned.values().map(({ name }) => name))]
  }

  isHeld(volume: string): boolean {
    return this.#abandoned.values().some(({ volumes }) => volumes.includes(volume))
  }
}
