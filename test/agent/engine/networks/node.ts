/** Everything that a node's networks run on, with a real host and database but no features. */
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { Logger } from 'pino'
import { onTestFinished } from 'vitest'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { NetworkStreams } from '../../../../agent/engine/mesh/network-streams.ts'
import { AdmissionControl } from '../../../../agent/engine/networks/admission-control.ts'
import type { NetworkHooks } from '../../../../agent/engine/networks/network.ts'
import { RunningNetworks } from '../../../../agent/engine/networks/running-networks.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { keptLog } from '../catalog/catalog.ts'
import { quiet, startHost } from '../mesh/nodes.ts'

export async function makeNode({ open = false } = {}) {
  const stack = new AsyncDisposableStack()
  const directory = mkdtempSync(join(tmpdir(), 'undernet-networks-'))
  stack.defer(() => rmSync(directory, { recursive: true }))
  const db = stack.adopt(openDatabase(join(directory, 'state.db')), (opened) => opened.close())
  const key = ephemeralNodeKey()
  const admission = stack.use(new AdmissionControl({ db, directory, key, open, log: quiet }))
  const { gate, networks } = admission
  const host = stack.use(await startHost({ key, gate, open }))
  const streams = stack.use(await NetworkStreams.start({ host, gate, log: quiet }))
  onTestFinished(() => stack.disposeAsync())
  const log = keptLog()
  const forgotten: string[] = []
  const start = async (hooks: NetworkHooks = {}) => {
    const running = new RunningNetworks({
      db,
      key,
      host,
      streams,
      admission,
      name: 'node',
      isNamePublic: false,
      reach: { addresses: () => [], onAddresses: () => () => undefined },
      parts: [{ forget: (id) => void forgotten.push(id) }, hooks],
      log: { ...log, child: () => quiet } as unknown as Logger,
    })
    await running.open(stack)
    return running
  }
  return { networks, admission, log, forgotten, start, fileOf: (id: string) => join(admission.directory, `${id}.db`) }
}
