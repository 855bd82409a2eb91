/** The daemon's own part: the configuration in force, reloading it, and the local API, which serves the routes of all parts. */

import { AgentError } from '../../base/error.ts'
import type { HttpAddress } from '../../base/loopback-names.ts'
import type { Context } from '../../engine/context.ts'
import { diskError } from '../../engine/state/disk.ts'
import type { Part } from '../../feature.ts'
import type { HeldSockets } from '../../system/systemd/held-sockets.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import { ApiServer } from '../../tools/api/server.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import { changedKeys, type LoadedConfig } from '../../tools/config/config.ts'
import { configRoutes } from './api.ts'
import {
  configWarning,
  guardWarnings,
  interceptionChecks,
  localhostWarnings,
  portWarnings,
  restartWarnings,
  staleWarnings,
} from './warnings.ts'

/** A person's socket is for that person only; the service's socket is also for its group. */
const SOCKET_MODE_PERSON = 0o600
const SOCKET_MODE_SERVICE = 0o660

type DaemonDeps = {
  loaded: LoadedConfig<DaemonConfig & { proxy: HttpAddress | undefined }>
  sockets: HeldSockets
  isShared: boolean
  parts: readonly Part[]
}

export function startDaemon({ config, log }: Context<DaemonConfig>, { loaded, sockets, isShared, parts }: DaemonDeps) {
  let current = loaded
  let taken: Warning[] = []

  /** The configuration that the next start would use, or the error that would stop it. */
  const readAgain = () => {
    try {
      const next = current.reload()
      for (const part of parts) part.validate?.(next.values)
      return next
    } catch (error) {
      if (error instanceof AgentError) return error
      throw error
    }
  }

  /** Applies what a running agent can, and reports what needs a restart. An invalid configuration changes nothing. */
  const reload = () => {
    const [before, next] = [current, readAgain()]
    if (next instanceof AgentError) {
      log.error({ reason: next.message }, 'config.refused')
      return next
    }
    current = next
    for (const part of parts) part.configure?.(current.values, before.values)
    log.level = current.values.logLevel
    const { reloaded } = changedKeys(before, current)
    const { restart } = changedKeys(loaded, current)
    log.info({ changed: [...reloaded, ...restart], needRestart: restart }, 'config.reloaded')
    return { reloaded, restart }
  }

  const entriesInForce = () => {
    const { restart } = changedKeys(loaded, current)
    return current.entries.map((entry, at) => (restart.includes(entry.key) && loaded.entries[at]) || entry)
  }

  const part: Part = {
    routes: configRoutes(
      () => ({ file: current.file ?? null, entries: entriesInForce() }),
      () => {
        const result = reload()
        if (result instanceof AgentError) throw result
        return result
      },
    ),
    warnings() {
      const next = readAgain()
      return [
        ...(next instanceof AgentError
          ? [configWarning(next)]
          : restartWarnings(changedKeys(loaded, next).restart, sockets.isService)),
        ...portWarnings(sockets.unreserved, sockets.lacksFirst),
        ...guardWarnings(sockets.unguarded),
        ...(sockets.isService ? staleWarnings(loaded.values.http) : []),
        ...taken,
      ]
    },
    probes: async () => interceptionChecks(),
    async open(stack) {
      taken = localhostWarnings([loaded.values.http, loaded.values.proxy])
      const mode = isShared ? SOCKET_MODE_SERVICE : SOCKET_MODE_PERSON
      const routes = parts.flatMap((one) => one.routes ?? [])
      const explain = (error: unknown) => diskError(error, config.state)
      stack.use(await ApiServer.start({ socket: config.socket, mode, routes, log, explain }))
      await stack.use(sockets).refuse()
    },
  }
  return { reload, configFile: () => current.file, part }
}
