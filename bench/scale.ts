/**
 * How the cost of an idle node grows with the network: real agents on a LAN of their own, then simulated nodes (scale-simulation.ts). Thirty run both
 * ways, to show what the simulation leaves out. `--real=3,10` and `--simulated=300` choose the sizes; 1,000 simulated nodes need 3 GB.
 */

import { execFile } from 'node:child_process'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { setTimeout as delay } from 'node:timers/promises'
import { promisify } from 'node:util'
import { Bundle, RealAgent, until } from '../test/support/agents.ts'
import { watch } from './idle.ts'
import type { Simulated } from './scale-simulation.ts'
import { type Bench, isQuick, listOption, type Report, timed } from './support/harness.ts'
import { canMakeLan, Lan, type LanHost } from './support/lan.ts'

const SETTLE_MS = isQuick ? 20_000 : 60_000
const AGREE_MS_MAX = 120_000

export const bench: Bench = {
  name: 'scale',
  question: 'What does an idle node cost in a network of 3 to 1,000 nodes?',
  minutesMax: 60,
  run,
}

type Costs = Record<keyof Simulated, number[]>
const ROWS = [
  ['cpuPercent', 'CPU', '%'],
  ['kbPerHour', 'traffic', 'KB/h'],
  ['memoryMb', 'memory', 'MB'],
  ['agreedMs', 'until all have a new record', 'ms'],
] as const

async function run(report: Report, signal: AbortSignal): Promise<void> {
  if (!canMakeLan()) report.note('scale: real agents need root and iproute2, to count bytes on a LAN of their own.')
  for (const [kind, sizes, measure] of [
    ['real', canMakeLan() ? [3, 10, 30] : [], real],
    ['simulated', isQuick ? [30, 100] : [30, 300, 1_000], simulated],
  ] as const) {
    let first: { count: number; costs: Costs } | undefined
    for (const count of listOption(kind)?.map(Number).filter(Boolean) ?? sizes) {
      const costs = await measure(count, signal)
      for (const [cost, what, unit] of ROWS) {
        const against = first && { against: { what: `${first.count} ${kind}`, samples: first.costs[cost] } }
        report.result({ what: `${count} ${kind}: ${what}`, samples: costs[cost], unit, ...against })
      }
      first ??= { count, costs }
    }
  }
  report.note('scale: a simulated node is only its catalog, without Node or libp2p, and 25 ms from its peers.')
}

async function simulated(count: number, signal: AbortSignal): Promise<Costs> {
  const args = [join(import.meta.dirname, 'scale-simulation.ts'), String(count)]
  const { stdout } = await promisify(execFile)(process.execPath, args, { signal })
  const { cpuPercent, kbPerHour, memoryMb, agreedMs } = JSON.parse(stdout) as Simulated
  return { cpuPercent: [cpuPercent], kbPerHour: [kbPerHour], memoryMb: [memoryMb], agreedMs: [agreedMs] }
}

async function real(count: number, signal: AbortSignal): Promise<Costs> {
  await using stack = new AsyncDisposableStack()
  const lan = stack.use(new Lan(3, count))
  const { entry, env } = stack.use(await Bundle.build())
  const agents: RealAgent[] = []
  const bootstrap: string[] = []
  for (const { namespace, address } of lan.hosts) {
    const listen = `/ip4/${address}/tcp/7477`
    agents.push(stack.use(await RealAgent.start({ name: namespace, namespace, entry, env, listen, bootstrap })))
    bootstrap[0] ??= listen
  }
  const allKnow = async (artifacts: number) => {
    for (const agent of agents) {
      const knows = async () => {
        const status = await agent.status()
        return status.networks[0]?.nodes === count && status.artifacts.known === artifacts
      }
      await until(knows, { what: `${agent.name} agrees`, ms: AGREE_MS_MAX })
    }
  }
  await allKnow(0)
  await delay(SETTLE_MS, undefined, { signal })
  const watched = agents.map(({ pid }, nth) => ({ pid, bytes: () => lan.bytes(lan.hosts[nth] as LanHost) }))
  const { cpuPercent, kbPerHour, rssMb } = await watch(watched, signal)
  const agreedMs = await timed(async () => {
    await agents
      .at(-1)
      ?.client.upload('upload', { type: 'file', name: 'new', network: 'open' }, Readable.from([Buffer.of(1)]), signal)
    await allKnow(1)
  })
  return { cpuPercent, kbPerHour, memoryMb: rssMb, agreedMs: [agreedMs] }
}
