/**
 * What features hand to `agent install` and `agent uninstall`. The installer plans, shows, records and undoes changes;
 * a part says which files and commands its feature needs.
 */

import type { Command as Program } from 'commander'
import type { AgentError } from '../../base/error.ts'
import type { Client } from '../../tools/api/client.ts'
import type { Check } from '../../tools/api/schemas.ts'
import type { Session } from '../../tools/cli/command-line.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import type { LoadConfig } from '../../tools/config/config.ts'
import type { Keys } from '../../tools/config/values.ts'
import type { Step, Wanted } from './change.ts'
import type { Installation } from './installation.ts'
import type { Shell } from './layout.ts'
import type { Command } from './machine.ts'
import type { Manifest, Part } from './manifest.ts'
import type { Restart } from './restarts.ts'
import type { Root } from './root.ts'
import type { Asking } from './service-config.ts'
import { planUndo, type Undoing } from './undo.ts'

/** Everything that the installer knows about the features. */
export type Setup<Config = DaemonConfig> = {
  keys: Keys
  loadConfig: LoadConfig<Config>
  clients: readonly ClientPart[]
  /** In the order in which `agent uninstall` stops them. They are installed in reverse. */
  helpers: readonly HelperPart[]
  completion(shell: Shell, program: Program): string
  /** The running agent's status, as data and as lines. */
  status(client: Client, session: Session): Promise<{ status: object; lines: () => string[] }>
  /** Warns of the service's ports that other users have taken. */
  takenPorts(root: Root): Promise<string[]>
  /** Asks the agent to stop using these helpers. */
  drain(helpers: readonly Part[], session: Session, signal: AbortSignal): Promise<unknown>
  /** Ends the drain, if the agent stays installed. */
  resume(helpers: readonly Part[], session: Session, signal: AbortSignal): Promise<unknown>
}

type Example = readonly [words: string, effect: string]

type CommonPart = {
  /** The flag of both commands, and the part's name in the manifest. */
  name: Part
  /** For --help. `argument` follows the flag of `agent install`. */
  help: { install: string; uninstall: string; argument?: string }
  examples?: { install?: Example; uninstall?: Example }
  /** For `agent doctor`: the file that marks the part as installed, and the files that this version would write. */
  installed?: { marker: string; files(root: Root): Wanted[] }
  /** The commands that make changed files take effect. */
  restarts?: readonly Restart[]
  /** Corrects what `agent uninstall` plans to do with the part's files. Returns one entry for each, in the same order. */
  reviseUndo?: (plan: readonly Undoing[], removing: Removing) => readonly Undoing[]
  /** What `agent uninstall` has to do besides undoing the part's files. */
  removal?(removing: Removing, plan: readonly Undoing[]): Removal
}

/** Settings that point other programs, such as Nix, at the agent. */
export type ClientPart = CommonPart & {
  /** What a plain `agent install` asks before it sets the part up. */
  question: string
  /** Set if a first installation includes the part unasked. */
  byDefault?: { optOutHelp: string; summary: string; noteIfAbsent: string }
  /** Whether the programs that the part configures are installed. */
  isHere: (root: Root) => boolean
  /** Shown after every installation on a machine that has the part. */
  warnings?: () => Check[]
  /** Why the programs must not be pointed at the agent now. */
  unheldPort(installation: Installation): Promise<AgentError | undefined>
  /** @throws {AgentError} if asking the agent fails */
  settings(agent: Asking, root: Root): Promise<ClientSettings>
  /**
   * This version's form of the existing settings, with no new address, key or registry. An upgrade falls back on them,
   * since a compromised agent can refuse to answer or give up its port.
   */
  refreshed(root: Root): Promise<ClientSettings>
}

export type ClientSettings = {
  wanted: Wanted[]
  /** Manual steps. */
  notes: string[]
  /** Refuses changes that the user must ask for by naming the part. @throws {AgentError} */
  checkUpdate?(changed: readonly string[]): void
  /** What must happen before these files are written. `run` returns the steps that are still to be applied. */
  prepare?(changed: readonly string[]): Preparation | undefined
}

export type Preparation = {
  commands: readonly Command[]
  run(steps: readonly Step[], installation: Installation): Promise<readonly Step[]>
}

/** Units that do privileged work for the agent. */
export type HelperPart = CommonPart & {
  installed: NonNullable<CommonPart['installed']>
  /** Whether the part stores data, which `agent uninstall --NAME --purge` deletes. */
  hasData?: boolean
  /**
   * Set if the units run other programs than the agent, under a user that an intruder may control. Such a part does not
   * restart for a new version, and is installed after the other helpers, because that user can make it hang.
   */
  hasOwnUser?: boolean
  /** Runs before anything is changed, if the command names the part. @throws {AgentError} */
  check: (root: Root, argument: string | undefined) => Promise<void>
  /** Installs or repairs the part if the command names it, and otherwise only updates it. */
  install: (installation: Installation) => Promise<void>
}

/** One run of `agent uninstall`. `isWhole` says that the agent itself is removed. */
export type Removing = { session: Session; root: Root; manifest: Manifest; isPurge: boolean; isWhole: boolean }

type Task = () => Promise<unknown>

export type Removal = {
  /** The commands that `stop` and `clean` run, for the plan. Set only if there is something to stop. */
  commands?: readonly Command[]
  /** A further line for the plan. */
  planNote?: string
  /** Each task runs even if another has failed. */
  stop?: readonly Task[]
  /** The same, once everything has stopped. */
  clean?: readonly Task[]
  /** Runs after the part's files are gone. */
  finish?: Task
  /** Whether something is left to remove although the part has no files. */
  hasRemains?: boolean
  /** The directories that a purge deletes whole. */
  trees?: readonly string[]
  /** What only a purge deletes. `kept` and `purge` complete "Kept: " and "To remove them as well: ". */
  data?: { path: string; name: string; kept: string; purge: string }
  /** Printed last. */
  notes?: readonly string[]
}

/** The parts in the order of --help. */
export function partsOf({ clients, helpers }: Pick<Setup, 'clients' | 'helpers'>): (ClientPart | HelperPart)[] {
  return [...clients, ...helpers.toSorted((a, b) => a.name.localeCompare(b.name))]
}

/** Plans how to undo the files of these parts, and the agent's own files if the agent is removed. */
export function planRemoval(parts: readonly CommonPart[], removing: Removing): Undoing[] {
  const { root, manifest, isPurge, isWhole } = removing
  const plan = planUndo(root, manifest, [...(isWhole ? ['agent'] : []), ...parts.map(({ name }) => name)], isPurge)
  return parts.reduce((all, { name, reviseUndo }) => {
    const own = all.filter(({ entry }) => entry.part === name)
    const revised = reviseUndo?.(own, removing) ?? own
    return all.map((one) => revised[own.indexOf(one)] ?? one)
  }, plan)
}
