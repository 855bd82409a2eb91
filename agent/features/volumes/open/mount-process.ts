/**
 * The process that serves one open snapshot, as the user who opened it, until it is unmounted. It outlives the command that starts it, and
 * restarts of the agent. It takes its orders from that command's first message, and replies once the mount is there.
 */
import { once } from 'node:events'
import { parseAs } from '../../../../protocols/schema.ts'
import { fileEntry } from '../../../../protocols/volume-files/files.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { every } from '../../../base/loop.ts'
import type { Entry } from '../../../system/helpers/volumes/disks.ts'
import { Client } from '../../../tools/api/client.ts'
import { AgentTree } from './agent-tree.ts'
import { FuseServer } from './fuse.ts'
import { mount, unmountSoon } from './fusermount.ts'
import type { Opened } from './schemas.ts'

/** Far shorter than a lease, so that many renewals may fail. */
const KEEP_EVERY_MS = 30_000

export type Orders = { sockets: string[]; directory: string; name: string; opened: Opened; root: Entry }
export type Report = { failure?: Pick<AgentError, 'code' | 'message' | 'next'> }

const [{ sockets, directory, name, opened, root }] = (await once(process, 'message')) as [Orders]
const report = (message: Report) => process.send?.(message, () => process.connected && process.disconnect?.())

try {
  const tree = new AgentTree(new Client(async () => sockets), opened)
  const top = parseAs(fileEntry, root)
  const serving = new FuseServer(await mount(directory, name), tree, top).serve()
  // An ordinary exit would wait for the thread that reads the kernel's requests, and leave the mount hanging.
  const abandon = () => {
    unmountSoon(directory)
    process.kill(process.pid, 'SIGKILL')
  }
  for (const event of ['exit', 'SIGTERM', 'SIGINT', 'SIGHUP']) process.once(event, abandon)
  every(KEEP_EVERY_MS, () => void tree.keep().catch(() => {}))
  report({})
  await serving
  process.off('exit', abandon).exit()
} catch (error) {
  if (!process.connected) throw error
  const { code, message, next } = error instanceof AgentError ? error : new AgentError('failed', reasonOf(error))
  report({ failure: { code, message, next } })
}
