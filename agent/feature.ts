/** How a feature plugs into the agent: it gives node.ts a `Part`. */

import type { Meter } from './base/metric.ts'
import type { NetworkHooks } from './engine/networks/network.ts'
import type { Route } from './tools/api/route.ts'
import type { Check } from './tools/api/schemas.ts'
import type { Reported } from './tools/health/trouble.ts'
import type { LoopbackHooks } from './tools/http/loopback.ts'

/** A feature's contribution to the agent. Everything is optional. `Config` has the keys that it reloads. */
export type Part<Config = unknown> = NetworkHooks &
  LoopbackHooks & {
    /** Endpoints of the local API. */
    routes?: readonly Route[]
    /** What is wrong, here or in a network: see trouble.ts. `agent doctor` shows it too. */
    warnings?(): Reported[]
    /** Shown by `agent doctor` only. */
    checks?(): Check[]
    /** Checks that have to ask another program. */
    probes?(signal: AbortSignal): Promise<Check[]>
    metrics?: Meter
    /** Ports that the feature listens on, or is about to. They cannot be offered as services. */
    ports?(): (number | undefined)[]
    /** The same for UDP alone. */
    udpPorts?(): readonly number[]
    /** The same for UDP at one address. A user can have such a port opened on any number, which must not block a service at another address. */
    udpPlaces?(): readonly { host: string; port: number }[]
    /** Whether the feature may listen on any port of this address. It cannot be offered either. */
    hasAddress?(address: string): boolean
    /** Starts listening or dialling. Called once all parts exist and the networks run; what goes on `stack` stops before the networks. */
    open?(stack: AsyncDisposableStack): Promise<void> | void
    /** Rejects a reloaded configuration, by throwing an AgentError, before any part applies it. */
    validate?(next: Config): void
    /** Applies a reloaded configuration. */
    configure?(next: Config, before: Config): void
  }

export function reportsOf(parts: readonly Part[]): Reported[] {
  return parts.flatMap((part) => part.warnings?.() ?? [])
}

/** Without mere notices. */
export function warningsOf(parts: readonly Part[]): Reported[] {
  return reportsOf(parts).filter(({ severity }) => severity !== 'notice')
}
