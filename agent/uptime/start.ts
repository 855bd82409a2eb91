/** Watches services and traffic for a day. The history is written once per slot and on stopping, to spare SD cards. */
import type { Caller } from '../api/caller.ts'
import type { Context } from '../context.ts'
import { reasonOf } from '../error.ts'
import type { RunningNetworks } from '../networks/networks.ts'
import type { Part } from '../part.ts'
import type { Router } from '../routing/router.ts'
import { isUsable } from '../routing/services.ts'
import { migrate } from '../state/database.ts'
import { type Uptime, uptimeRoutes } from './api.ts'
import { History, type Saved, type Seen, slotOf } from './history.ts'

const SAMPLE_MS = 60_000
/** Changes are sampled together after this long, however many the members cause. */
const SETTLE_MS = 2_000

const SCHEMA = ['CREATE TABLE uptime (one INTEGER PRIMARY KEY CHECK (one = 1), history TEXT NOT NULL) STRICT']

type Deps = {
  networks: Pick<RunningNetworks, 'localName'>
  router: Pick<Router, 'networks' | 'services' | 'flows'>
  storage: { overview(): { fetchedBytes: number; servedBytes: number } }
}

export function startUptime({ db, log }: Context, { networks, router, storage }: Deps): Part {
  migrate(db, 'uptime', SCHEMA)
  const row = db.prepare('SELECT history FROM uptime').get() as { history: string } | undefined
  const history = new History(row && (JSON.parse(row.history) as Saved))
  let written = JSON.stringify(history.saved)
  let slot = slotOf(Date.now())

  const save = () => {
    const text = JSON.stringify(history.saved)
    try {
      if (text !== written) db.prepare('INSERT OR REPLACE INTO uptime VALUES (1, ?)').run(text)
      written = text
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'uptime.save_failed')
    }
  }
  const sample = () => {
    const { fetchedBytes, servedBytes } = storage.overview()
    const tunnels = router.flows.totals()
    const wallMs = Date.now()
    history.add({
      services: servicesOf(router),
      inBytes: fetchedBytes + tunnels.in.receivedBytes + tunnels.out.receivedBytes,
      outBytes: servedBytes + tunnels.in.sentBytes + tunnels.out.sentBytes,
      wallMs,
      steadyMs: performance.now(),
    })
    if (slot !== slotOf(wallMs)) save()
    slot = slotOf(wallMs)
  }
  /** For timers: a database that has become corrupt must not end the agent. */
  const trySample = () => {
    try {
      sample()
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'uptime.sample_failed')
    }
  }
  const view = ({ confinedTo }: Caller): Uptime => {
    sample()
    const { traffic, services: all, ...rest } = history.view(Date.now())
    const services = all
      .filter(({ network }) => confinedTo === undefined || confinedTo.id === network)
      .map((service) => ({ ...service, network: networks.localName(service.network) }))
      .sort((a, b) => a.network.localeCompare(b.network) || a.name.localeCompare(b.name))
    return { ...rest, services, ...(confinedTo === undefined && { traffic }) }
  }

  return {
    routes: uptimeRoutes(view),
    open(stack) {
      const regular = setInterval(trySample, SAMPLE_MS).unref()
      let settling: NodeJS.Timeout | undefined
      const sampleSoon = () => {
        settling ??= setTimeout(() => {
          settling = undefined
          trySample()
        }, SETTLE_MS).unref()
      }
      const unlisten = router.services.onChange(sampleSoon)
      sampleSoon()
      stack.defer(() => {
        unlisten()
        clearInterval(regular)
        clearTimeout(settling)
        trySample()
        save()
      })
    },
    storedFor: () => history.saved.networks.map(([id]) => id),
    forget(id) {
      history.forget(id)
      save()
    },
  }
}

/** A service whose node went offline is down; one that was removed is no longer watched. */
function servicesOf(router: Deps['router']): Seen[] {
  return router.networks().flatMap(({ membership, instances }) => {
    const offline = new Set(instances.offline().map(({ service }) => service))
    return [...offline.union(new Set(instances.services()))].flatMap((name) => {
      const all = instances.of(name)
      if (all.length === 0 && !offline.has(name)) return []
      return { network: membership.id, name, isUp: all.some(isUsable) }
    })
  })
}
