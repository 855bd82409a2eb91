/** Serves any routes on a real socket, so that a feature can test its API and its commands on their own. */
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { pino } from 'pino'
import type { Route } from '../../../../agent/tools/api/route.ts'
import { ApiServer } from '../../../../agent/tools/api/server.ts'

/** Disposing the result stops the server and removes its directory. */
export async function serveRoutes(routes: readonly Route[]) {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-api-'))
  const socket = join(directory, 'agent.sock')
  const logged: string[] = []
  const server = await ApiServer.start({
    socket,
    mode: 0o600,
    routes,
    log: pino({ level: 'error' }, { write: (line) => void logged.push(line) }),
  })
  return {
    socket,
    directory,
    server,
    logged,
    async [Symbol.asyncDispose]() {
      await server[Symbol.asyncDispose]()
      rmSync(directory, { recursive: true, force: true })
    },
  }
}
