/**
 * Where to look for a running agent when --socket is not given. The user's own agent takes precedence over the system service. If
 * UNDERNET_SOCKET is set, nothing else is tried.
 */
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import {
  configFile,
  type Environment,
  SERVICE_CONFIG,
  SERVICE_SOCKET,
  SOCKET_NAME,
  socketPath,
  stateDirectory,
} from '../config/paths.ts'

/** The sockets to try, the likeliest first. */
export async function socketCandidates(env: Environment = process.env): Promise<string[]> {
  if (env.UNDERNET_SOCKET) return [env.UNDERNET_SOCKET]
  const state = env.UNDERNET_STATE || stateDirectory(env)
  const candidates = [
    await configuredSocket(env.UNDERNET_CONFIG || configFile(env)),
    socketPath(env, state),
    join(state, SOCKET_NAME),
    await configuredSocket(SERVICE_CONFIG),
    SERVICE_SOCKET,
  ]
  return [...new Set(candidates.filter((path) => path !== undefined))]
}

/** Loads the TOML parser only if the file exists. Reporting syntax errors is left to the daemon. */
async function configuredSocket(file: string): Promise<string | undefined> {
  if (!existsSync(file)) return undefined
  const { socketInFile } = await import('../config/config.ts')
  return socketInFile(file)
}
