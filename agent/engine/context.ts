/** What node.ts starts the engine and every feature with. */

import type { Logger } from 'pino'
import type { NodeKey } from './credentials/keys/node-key.ts'
import type { Database } from './state/database.ts'
import type { StateDirectory } from './state/directory.ts'

/** `Keys` are the configuration keys that the feature reads. Whatever must be stopped goes on `stack`. */
export type Context<Keys = unknown> = {
  /** The values at start-up. Later ones arrive through `Part.configure`. */
  config: Keys
  state: StateDirectory
  db: Database
  key: NodeKey
  log: Logger
  stack: AsyncDisposableStack
}
