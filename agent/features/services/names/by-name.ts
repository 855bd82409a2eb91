/** Whether a browser on this machine reaches a web app at `http://NAME/`. */
import { lookup } from 'node:dns/promises'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { hasListener } from '../../../linux/sockets/socket-owner.ts'
import type { NameList } from './schemas.ts'

/** The agent answers in milliseconds; a slower resolver is asking somebody else. */
const LOOKUP_MS_MAX = 2_000
const HTTP_PORT = 80

/** The system's resolver must lead to an address where this agent listens on port 80, and to no other server. */
export async function answersByName(name: string, list: () => NameList | Promise<NameList>): Promise<boolean> {
  const found = await untilAborted(lookup(name, { all: true }), withTimeout(LOOKUP_MS_MAX)).catch(() => [])
  const addresses = found.map(({ address }) => address)
  const { names } = await list()
  const own = names.find((one) => one.name === name && one.ports.includes(HTTP_PORT))?.address
  const isSafe = (host: string) => host.startsWith('127.') && (host === own || !hasListener({ host, port: HTTP_PORT }))
  return own !== undefined && addresses.includes(own) && addresses.every(isSafe)
}
