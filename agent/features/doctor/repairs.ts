/** Tells the user about databases that were rebuilt (state/repair.ts), and about spares that cannot be written. */

import type { Context } from '../../engine/context.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { type Database, spareOf } from '../../engine/state/database.ts'
import { type Repair, repairsOf, settleRepairs } from '../../engine/state/repair.ts'
import type { Part } from '../../feature.ts'
import type { Warning } from '../../tools/api/schemas.ts'

const DAY_MS = 24 * 3_600_000
/** How long a repair is worth a warning, by whether anything was lost. */
const SHOWN_MS = { spare: DAY_MS, itself: DAY_MS, nothing: 7 * DAY_MS }
const OUTCOMES = {
  spare: 'was rebuilt from its spare',
  itself: 'was rebuilt from its undamaged parts',
  nothing: 'had no usable spare, so it started empty',
}

export function startRepairs({ db, log }: Context, networks: Pick<RunningNetworks, 'closed'>): Part {
  const known = new WeakMap<Database, Repair[]>()
  const settle = (one: Database) => {
    known.set(one, repairsOf(one))
    for (const { isSettled, damage, source, aside } of known.get(one) ?? [])
      if (!isSettled) log.warn({ file: one.location(), damage, source, aside }, 'database.rebuilt')
    settleRepairs(one)
  }
  return {
    open: () => settle(db),
    join: (network) => void (network.db === db || settle(network.db)),
    warnings: () =>
      [db, ...networks.closed().map((network) => network.db)].flatMap((one) => {
        const file = one.location() ?? ''
        const recent = known.get(one)?.filter(({ atMs, source }) => Date.now() - atMs < SHOWN_MS[source]) ?? []
        const worst = recent.findLast(({ source }) => source === 'nothing') ?? recent.at(-1)
        const fault = spareOf(one)?.fault
        return [
          ...(worst ? [repairWarning(file, worst, one === db)] : []),
          ...(fault ? [spareWarning(file, fault)] : []),
        ]
      }),
  }
}

function repairWarning(file: string, { atMs, damage, source, aside }: Repair, isState: boolean): Warning {
  const time = `${new Date(atMs).toISOString().slice(0, 16).replace('T', ' ')} UTC`
  const message = `on ${time}, the database ${file} could not be used (${damage}), and ${OUTCOMES[source]}`
  const disk = aside === null ? '' : ` Check the disk. The damaged file is ${aside}.`
  if (source !== 'nothing') return { code: 'database.rebuilt', message, next: `There is nothing to restore.${disk}` }
  const steps = isState
    ? 'Without one, rejoin with `agent join` unless the root key is here, then run apps, pin, and push images and Nix builds again. Until then, their content counts as cached.'
    : 'Without one, offer this machine’s services again. Members hand its records back.'
  const next = `No key, content, container or volume was deleted. If you have a backup, stop the agent and run \`agent restore FILE --replace\`. ${steps}${disk}`
  return { code: 'database.lost', message, next }
}

function spareWarning(file: string, fault: string): Warning {
  return {
    code: 'database.no_spare',
    message: `the spare of the database ${file} cannot be written: ${fault}`,
    next: 'Free some space, or check the disk. The agent keeps trying; until it succeeds, damage to the database would lose recent changes.',
  }
}
