/** Watches services and traffic for a day, and notes outages. The history is written only once per slot, around outages and on stopping, to spare SD cards. */

import { reasonOf } from '../../base/error.ts'
import { every, type Loop } from '../../base/loop.ts'
import type { Context } from '../../engine/context.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { migrate } from '../../engine/state/database.ts'
import type { Part } from '../../feature.ts'
import type { Caller } from '../../tools/api/caller.ts'
import type { Router } from '../services/router.ts'
import { isUsable } from '../services/services.ts'
import { uptimeRoutes } from './api.ts'
import { History, type Saved, type Seen, slotOf } from './history.ts'
import { type Observed, Outages } from './outages.ts'
import type { Uptime } from './schemas.ts'

const SAMPLE_MS = 60_000
/** Changes are sampled together after this long, however many the members cause. */
const SETTLE_MS = 2_000

const SCHEMA = ['CREATE TABLE uptime (one INTEGER PRIMARY KEY CHECK (one = 1), history TEXT NOT NULL) STRICT']

type Deps = {
  networks: Pick<RunningNetworks, 'localName' | 'closed'>
  router: Pick<Router, 'networks' | 'services' | 'flows'>
  storage: { overview(): { fetchedBytes: number; servedBytes: number } }
}

export function startUptime({ db, log }: Context, { networks, router, storage }: Deps): Part {
  migrate(db, 'uptime', SCHEMA)
  const row = db.prepare('SELECT history FROM uptime').get() as { history: string } | undefined
  const history = new History(row && (JSON.parse(row.history) as Saved))
  const outages = new Outages(db, log)
  /** Undefined until the feature opens. */
  let sampling: Loop | undefined
  let isSaveDue = false
  let savedMs = Number.NEGATIVE_INFINITY
  let written = JSON.stringify(history.saved)
  let slot = slotOf(Date.now())

  const save = () => {
    isSaveDue = false
    savedMs = performance.now()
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
    const [services, closed] = [servicesOf(router), networks.closed()]
    const members = closed.flatMap((network) => membersOf(network, wallMs))
    // A member that has only just gone may be restarting, or have joined a moment before it announces itself.
    const settled = members.filter(({ isUp, atMs }) => isUp || Math.abs(wallMs - atMs) >= SETTLE_MS)
    const checked = services.filter(({ isChecked }) => isChecked)
    const isComplete =
      settled.length + checked.length === members.length + services.length &&
      !closed.some(({ absences }) => absences.isUnsure)
    const observed = checked.map((one): Observed => ({ ...one, kind: 'service', key: one.name, atMs: wallMs }))
    isSaveDue = outages.observe([...settled, ...observed]) || isSaveDue
    if (!isComplete) sampleSoon()
    history.add({
      services,
      inBytes: fetchedBytes + tunnels.in.receivedBytes + tunnels.out.receivedBytes,
      outBytes: servedBytes + tunnels.in.sentBytes + tunnels.out.sentBytes,
      wallMs,
      steadyMs: performance.now(),
    })
    if (slot !== slotOf(wallMs) || (isSaveDue && performance.now() - savedMs >= SAMPLE_MS)) save()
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
  const sampleSoon = (): void => void sampling?.wake(SETTLE_MS)
  const view = ({ confinedTo }: Caller): Uptime => {
    sample()
    const { traffic, services: all, ...rest } = history.view(Date.now())
    const isShown = ({ network }: { network: string }) => confinedTo === undefined || confinedTo.id === network
    const services = all
      .filter(isShown)
      .map((service) => ({ ...service, network: networks.localName(service.network) }))
      .sort((a, b) => a.network.localeCompare(b.network) || a.name.localeCompare(b.name))
    const changes = outages
      .list()
      .filter(isShown)
      .map(({ atMs, network, kind, name, isUp }) => {
        return { at: new Date(atMs).toISOString(), network: networks.localName(network), kind, name, isUp }
      })
    return { ...rest, services, changes, ...(confinedTo === undefined && { traffic }) }
  }

  return {
    routes: uptimeRoutes(view),
    join(network, stack) {
      if (!(network instanceof ClosedNetwork)) return
      stack.defer(network.scope.onPeer(sampleSoon))
      stack.defer(network.scope.onPeerGone(sampleSoon))
    },
    open(stack) {
      sampling = every(SAMPLE_MS, trySample)
      const unlisten = router.services.onChange(sampleSoon)
      sampleSoon()
      stack.defer(() => {
        unlisten()
        sampling?.[Symbol.dispose]()
        trySample()
        save()
      })
    },
    storedFor: () =>
      new Set([...history.saved.networks.map(([id]) => id), ...outages.list().map(({ network }) => network)]),
    forget(id) {
      history.forget(id)
      outages.forget(id)
      save()
    },
  }
}

/** A service whose node went offline is down; one that was removed is no longer watched. */
function servicesOf(router: Deps['router']): (Seen & { isChecked: boolean })[] {
  return router.networks().flatMap(({ membership, instances, ...routed }) => {
    const offline = new Set(routed.offline.list().map(({ service }) => service))
    return [...offline.union(new Set(instances.services()))].flatMap((name) => {
      const all = routed.online(name)
      if (all.length === 0 && !offline.has(name)) return []
      const isChecked = all.some(({ state }) => state === 'healthy') || !all.some(isUsable)
      return { network: membership.id, name, isUp: all.some(isUsable), isChecked }
    })
  })
}

/** Those about which this node knows. To a machine that is no longer a member all others look offline. */
function membersOf(network: ClosedNetwork, wallMs: number): Observed[] {
  if (lapseOf(network) !== undefined) return []
  const { id, self, members, absences } = network
  const absent = absences.update()
  return members.list().flatMap(({ peerId }) => {
    const sinceMs = absent.get(peerId)
    if (peerId === self || (sinceMs === undefined && absences.standingOf(peerId) !== 'online')) return []
    const name = network.nameOf(peerId)
    return { network: id, kind: 'member', key: peerId, name, isUp: sinceMs === undefined, atMs: sinceMs ?? wallMs }
  })
}
