/** Process metrics: memory, CPU time, file descriptors and event loop load. Computed only at scrape time. */
import { readdirSync, readFileSync } from 'node:fs'
import { performance } from 'node:perf_hooks'
import type { Sample } from '../../base/metric.ts'

export function processSamples(lagSeconds: number): Sample[] {
  const { user, system } = process.cpuUsage()
  const { rss, heapUsed, heapTotal, external } = process.memoryUsage()
  const { active, idle } = performance.eventLoopUtilization()
  const values = {
    process_cpu_seconds_total: (user + system) / 1e6,
    process_resident_memory_bytes: rss,
    process_start_time_seconds: Math.round(performance.timeOrigin) / 1_000,
    process_open_fds: openFiles(),
    process_max_fds: filesMax(),
    nodejs_heap_size_used_bytes: heapUsed,
    nodejs_heap_size_total_bytes: heapTotal,
    nodejs_external_memory_bytes: external,
    nodejs_eventloop_lag_seconds: lagSeconds,
    nodejs_eventloop_active_seconds_total: active / 1_000,
    nodejs_eventloop_idle_seconds_total: idle / 1_000,
  }
  return Object.entries(values).flatMap(([name, value]) => (value === undefined ? [] : [{ name, value }]))
}

export async function measureLagSeconds(): Promise<number> {
  const startMs = performance.now()
  const { promise, resolve } = Promise.withResolvers<void>()
  setImmediate(resolve)
  await promise
  return (performance.now() - startMs) / 1_000
}

/** Undefined where there is no /proc. */
function openFiles(): number | undefined {
  try {
    return readdirSync('/proc/self/fd').length
  } catch {
    return undefined
  }
}

function filesMax(): number | undefined {
  try {
    const [, soft] = /^Max open files +(\d+)/m.exec(readFileSync('/proc/self/limits', 'utf8')) ?? []
    return soft === undefined ? undefined : Number(soft)
  } catch {
    return undefined
  }
}
