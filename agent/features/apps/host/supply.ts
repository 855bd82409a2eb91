/** What a container needs before it can run (an image, volumes, a network) comes from a list of supplies, in ../feature.ts. */
import type { App } from '../../../../protocols/run/app.ts'
import type { InstanceBody, Slot } from '../../../../protocols/run/instance.ts'
import type { ContainerSpec } from '../podman/containers.ts'
import type { Sockets } from '../vpc/gateway/greeting.ts'
import type { Asker } from './rights.ts'

/** An instance as supplies see it. `askedBy` is the peer id of the member that deployed its app; `earlier` is what a rollback would run. */
export type Supplied = Slot & {
  app: App
  earlier: App | undefined
  askedBy: string
  /** See `Assignment`. */
  authors?: readonly string[] | undefined
  container: string
  project?: string | undefined
  unnamed?: true | undefined
  /** See `Assignment`. */
  imageId?: string | undefined
  earlierImageId?: string | undefined
  /** Its replicated volumes, by name. replicated.ts adds them. */
  replicated: Map<string, Binding>
  /** Failover has brought it here. */
  isTakeover?: true | undefined
}

/** If a takeover went on from a copy, `ageSeconds` says how old that was. */
export type Binding = { id: string; ageSeconds?: number }

/** A change that somebody waits for. */
export type Work = {
  asker: Asker
  /** Judges the request again, by the instance that its slot holds now. Call after waiting in line. @throws {AgentError} `not-allowed` */
  admit: () => void
  /** Adds a check to `admit`, and runs it. The request is aborted as soon as one throws, as it is when the asker loses a verb that was expected. */
  insist: (check: () => void) => void
  step: (text: string) => void
  signal: AbortSignal
}

/** A volume that the image declares. */
export type ImageVolume = { name: string; path: string }

export type Preparation = Supplied & {
  /** Tells the waiting user what is happening. */
  step: (text: string) => void
  /** Disposed if the instance does not come up, after its container has been removed. */
  undo: AsyncDisposableStack
  /** Disposed once the container has been created, or that has failed. */
  meanwhile: AsyncDisposableStack
  /** @throws {AgentError} `not-allowed` unless the app may use what this verb covers */
  expect: (verb: string) => void
  /** Whether the container's program may have run by now. */
  hasRun: () => boolean
  /** The supply of images adds what the pull has shown that the image needs. */
  imageVerbs: string[]
  /** The supply of images adds these, for the supplies after it. */
  imageVolumes: ImageVolume[]
  /** The names of the volumes that were empty. The supplies of volumes add them. */
  newVolumes: string[]
}

export type Supply = {
  /** Refuses, with an AgentError, an app that this node cannot run or that the asker may not. Changes nothing. */
  check?(wanted: { name: string; app: App; asker: Asker }, signal: AbortSignal): Promise<void> | void
  /** Fetches or creates what the container needs, and adds it to `spec`. */
  prepare?(instance: Preparation, spec: ContainerSpec, signal: AbortSignal): Promise<void> | void
  /** Runs between the container's creation and its first start. */
  fill?(instance: Preparation, signal: AbortSignal): Promise<void>
  /** Runs when somebody starts an instance that was down. */
  claim?(instance: Supplied, work: Work): Promise<void>
  /** Runs before every start, also after a crash or a reboot. `meanwhile` is disposed after the start. */
  beforeStart?(instance: Supplied, signal: AbortSignal, meanwhile: AsyncDisposableStack): Promise<void>
  /** Runs when the instance's state or standing has changed. Resolves once new connections follow that, and never rejects. */
  changed?(instance: Supplied): Promise<void> | void
  /** Undefined if this supply leads no connections to the container. */
  sockets?(instance: Supplied): Promise<Sockets | undefined>
  /** Runs while a sweep is held up, to do the part of `sweep` that running apps depend on. */
  refresh?(): void
  /** Adds to the instance's record. */
  describe?(body: InstanceBody): InstanceBody
  /**
   * Releases what no instance needs. Runs after changes and now and then. `instances` includes those that are being deployed. Resolves with true
   * if it has left something for later.
   */
  sweep?(instances: () => Supplied[], signal: AbortSignal): Promise<unknown>
}
