/** Compares Podman's containers with the instances, removes those that none names, and has the supplies release what none needs. */
import { untilAborted } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import { listContainers, removeContainer, stopContainer } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import type { Assignments } from './assignments.ts'
import { OWNER_LABEL } from './container-spec.ts'
import type { Instance } from './instance.ts'
import { LOCKED_MS, probeContainer } from './locked.ts'
import type { Supply } from './supply.ts'
import type { Unfinished } from './unfinished.ts'

export type SweeperDeps = {
  network: Pick<ClosedNetwork, 'log'>
  podman: Podman
  owner: string
  assignments: Pick<Assignments, 'mayLack'>
  supplies: readonly Supply[]
  unfinished: Unfinished
  /** Includes those that are being deployed or replaced. */
  instances: () => Instance[]
  /** For an instance whose stop a crash has interrupted. */
  stop: (instance: Instance) => void
  /** Runs when `fault` is set or cleared. */
  onFault: () => void
  stopping: AbortSignal
}

export class Sweeper {
  /** Whether Podman may hold something that no instance needs. */
  isUntidy = true
  /** Why the latest sweep failed. */
  fault: string | undefined
  /** The instances whose containers held up the latest sweep. */
  readonly locked = new Set<Instance>()
  /** Containers from before the database was lost. */
  forgotten: string[] = []
  /** The last sweep in line. */
  done: Promise<void> = Promise.resolve()
  readonly #deps: SweeperDeps
  #isQueued = false

  constructor(deps: SweeperDeps) {
    this.#deps = deps
  }

  /** Returns at once. */
  sweep(): void {
    const { stopping, network, instances } = this.#deps
    this.isUntidy = true
    if (this.#isQueued) return
    this.#isQueued = true
    this.done = this.done.then(async () => {
      this.#isQueued = false
      if (stopping.aborted) return
      try {
        this.isUntidy = (await this.#tidy()) || this.#isQueued
        this.#setFault(undefined)
      } catch (error) {
        if (stopping.aborted) return
        if (this.fault === undefined && instances().length > 0)
          network.log.warn({ reason: reasonOf(error) }, 'instances.sweep_failed')
        this.#setFault(reasonOf(error))
      }
    })
  }

  #setFault(fault: string | undefined): void {
    const hasChanged = (fault === undefined) !== (this.fault === undefined)
    this.fault = fault
    if (hasChanged && !this.#deps.stopping.aborted) this.#deps.onFault()
  }

  async #onSlow(): Promise<void> {
    const { podman, supplies, instances, stopping } = this.#deps
    for (const supply of supplies) supply.refresh?.()
    const note = async (one: Instance) =>
      (await probeContainer(podman, one.assignment.container, stopping)) === 'locked'
        ? this.locked.add(one)
        : this.locked.delete(one)
    await Promise.all(instances().map(note))
  }

  /** Resolves with whether something is left for later. */
  async #tidy(): Promise<boolean> {
    const { podman, owner, supplies, assignments, unfinished, instances, stopping } = this.#deps
    const isNamed = (container: string) => instances().some(({ assignment }) => assignment.container === container)
    // Those that fail during this sweep wait for the next.
    const failed = unfinished.list().filter(({ container }) => !isNamed(container))
    const slow = setTimeout(() => void this.#onSlow(), LOCKED_MS).unref()
    const listing = listContainers(podman, `${OWNER_LABEL}=${owner}`).finally(() => clearTimeout(slow))
    const containers = await untilAborted(listing, stopping)
    this.locked.clear()
    const running = new Set(containers.flatMap(({ name, isRunning }) => (isRunning ? [name] : [])))
    this.forgotten = []
    for (const { name, isRunning, created } of containers) {
      if (isNamed(name)) continue
      if (assignments.mayLack(created)) {
        this.forgotten.push(name)
        // Nothing supervises it, and a standby may have taken over.
        if (isRunning) await stopContainer(podman, name)
      } else await removeContainer(podman, name)
    }
    unfinished.forget(failed)
    for (const instance of instances()) {
      const { container, ended } = instance.assignment
      if (!running.has(container)) instance.supervisor?.ended()
      else if (ended !== undefined) this.#deps.stop(instance)
    }
    const left: unknown[] = []
    for (const supply of supplies)
      left.push(await supply.sweep?.(() => instances().map((one) => one.supplied), stopping))
    return left.includes(true)
  }
}
