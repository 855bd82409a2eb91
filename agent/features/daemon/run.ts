/** The life of the agent's process: its log, its signals, its reports to systemd, and a stop within a deadline. */

import { reasonOf } from '../../base/error.ts'
import { type Log, makeLog } from '../../base/log.ts'
import type { Context } from '../../engine/context.ts'
import { onDamage } from '../../engine/state/watched-database.ts'
import { FreedMemory, IdleCollector } from '../../linux/memory.ts'
import { addCallFilter } from '../../system/systemd/call-filter.ts'
import type { HeldSockets } from '../../system/systemd/held-sockets.ts'
import { openJournal } from '../../system/systemd/journal.ts'
import { Notifier } from '../../system/systemd/notify.ts'
import { refuseIfHeld } from '../../system/systemd/service-hold.ts'
import { askOwnSocket, Supervision } from '../../system/systemd/supervision.ts'
import { SERVICE_NAME } from '../../system/systemd/unit.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import type { LoadedConfig } from '../../tools/config/config.ts'
import { AgentMetrics } from '../metrics/feature.ts'
import { surviveStreamErrors } from './stream-errors.ts'

/** systemd and people wait this long for a stop; whatever has not ended by then ends with the process. */
const STOP_MS_MAX = 4_500

export type NodeInit<Config> = Pick<Context, 'log' | 'stack'> & {
  loaded: LoadedConfig<Config>
  sockets: HeldSockets
  metrics: AgentMetrics
}

/** The function of node.ts that puts an agent together. */
export type StartNode<Config> = (
  init: NodeInit<Config>,
) => Promise<{ reload: Parameters<Supervision['reload']>[0]; summary: () => string }>

/**
 * Runs an agent until SIGTERM or SIGINT, and returns the exit code.
 *
 * @throws {AgentError} when it cannot start.
 */
export async function runAgent<Config extends DaemonConfig>(
  startNode: StartNode<Config>,
  config: LoadedConfig<Config>,
  sockets: HeldSockets,
): Promise<number> {
  const startedMs = performance.now()
  const metrics = new AgentMetrics()
  const onEntry = (level: string, event: string) => metrics.logged(level, event)
  const log = makeLog(config.values.logLevel, { journal: openJournal(SERVICE_NAME), onEntry })
  surviveStreamErrors(log)
  const stopped = Promise.withResolvers<NodeJS.Signals | 'damage'>()
  for (const signal of ['SIGTERM', 'SIGINT'] as const) process.once(signal, stopped.resolve)
  let isDamaged = false
  using _damage = onDamage((damage) => {
    log.error(damage, 'database.damaged')
    isDamaged = true
    stopped.resolve('damage')
  })

  const stack = new AsyncDisposableStack()
  try {
    if (sockets.isService) {
      await refuseIfHeld()
      await addCallFilter().catch((error) => log.warn({ reason: reasonOf(error) }, 'sandbox.filter_failed'))
    }
    using notifier = Notifier.fromEnvironment()
    const { reload, summary } = await startNode({ loaded: config, sockets, metrics, log, stack })
    stack.use(new IdleCollector())
    stack.use(new FreedMemory({ log }))
    const ask = askOwnSocket(config.values.socket)
    using supervision = new Supervision({ notifier, ask, summary, log })
    process.on('SIGHUP', () => supervision.reload(reload))
    log.info({ ms: Math.round(performance.now() - startedMs) }, 'agent.started')
    const signal = await stopped.promise
    log.info({ signal }, 'agent.stopping')
    supervision.stopping(`stopping on ${signal}`)
  } catch (error) {
    await stopWithin(stack, log)
    if (isDamaged) return restart(sockets)
    throw error
  }
  const hasStopped = await stopWithin(stack, log)
  if ((await stopped.promise) === 'damage') return restart(sockets)
  return hasStopped ? 0 : 1
}

/** The next start repairs the database. A service leaves that to systemd, which hands it its sockets again. */
function restart({ isService }: HeldSockets): number {
  if (!isService) process.execve?.(process.execPath, [process.argv0, ...process.execArgv, ...process.argv.slice(1)])
  return 1
}

/** Libraries linger after a stop, so the process ends by itself only when told to: see main.ts. */
async function stopWithin(stack: AsyncDisposableStack, log: Log): Promise<boolean> {
  const late = Promise.withResolvers<'late'>()
  const timer = setTimeout(() => late.resolve('late'), STOP_MS_MAX)
  try {
    const outcome = await Promise.race([stack.disposeAsync(), late.promise])
    if (outcome === 'late') log.warn({ ms: STOP_MS_MAX }, 'agent.stop_timed_out')
    else log.info({}, 'agent.stopped')
    return outcome !== 'late'
  } catch (error) {
    log.error({ reason: reasonOf(error) }, 'agent.stop_failed')
    return false
  } finally {
    clearTimeout(timer)
  }
}
