/**
 * `/metrics`: the metrics of all parts, and those of the process itself. Names that begin with `process_`, `nodejs_` and `libp2p_` mean what
 * they mean elsewhere, so that existing dashboards fit.
 */

import type { MetricTable } from '../../base/metric.ts'
import { counter, gauge } from '../../base/metric.ts'
import { VERSION } from '../../base/version.ts'
import type { Part } from '../../feature.ts'
import { metricsRoutes } from './api.ts'
import { Counts } from './counts.ts'
import { EXPOSITION_TYPE, exposition } from './exposition.ts'
import { HttpTimes } from './http-times.ts'
import { Libp2pMetrics } from './libp2p.ts'
import { measureLagSeconds, processSamples } from './process.ts'

export const METRICS: MetricTable = {
  undernet_build_info: gauge('Always 1; labelled with the agent and Node versions.', ['version', 'node_version']),
  undernet_log_entries_total: counter('Log entries at log_level or above, by level and event.', ['level', 'event']),
  undernet_http_requests_total: counter('Loopback HTTP requests, by front-end and status class.', ['front', 'code']),
  undernet_http_request_duration_seconds: {
    type: 'histogram',
    help: 'Time from the request headers to the end of the response.',
    labels: ['front'],
  },

  libp2p_connections: gauge('Connections; pending ones are not authenticated yet.', ['state']),
  libp2p_protocol_streams: gauge('Open streams, by direction and protocol.', ['direction', 'protocol']),
  libp2p_data_transfer_bytes_total: counter('Encrypted peer traffic, without bulk connections.', ['direction']),
  libp2p_upgrades_total: counter('Connection attempts.', ['direction']),
  libp2p_upgrade_errors_total: counter('Failed connection attempts, by error.', ['direction', 'error']),
  libp2p_dial_queue: gauge('Running and queued dials.', ['state']),
  libp2p_tcp_dialer_events_total: counter('TCP dials, by outcome.', ['event']),
  libp2p_noise_handshakes_total: counter('Noise handshakes, by result.', ['result']),
  libp2p_noise_packets_total: counter('Noise packets encrypted, decrypted or rejected.', ['operation']),
  libp2p_kad_dht_routing_table_size: gauge('Peers in the DHT routing table.'),
  libp2p_kad_dht_rpc_requests_total: counter('DHT requests.', ['direction', 'type']),
  libp2p_kad_dht_rpc_errors_total: counter('Failed DHT requests.', ['direction', 'type']),

  process_cpu_seconds_total: counter('User and system CPU time.'),
  process_resident_memory_bytes: gauge('Resident memory.'),
  process_start_time_seconds: gauge('Start time of the process, in seconds since 1970.'),
  process_open_fds: gauge('Open file descriptors.'),
  process_max_fds: gauge('Limit on open file descriptors.'),
  nodejs_heap_size_used_bytes: gauge('JavaScript heap in use.'),
  nodejs_heap_size_total_bytes: gauge('Size of the JavaScript heap.'),
  nodejs_external_memory_bytes: gauge('Memory that JavaScript objects hold outside the heap.'),
  nodejs_eventloop_lag_seconds: gauge('Event loop lag at the time of the scrape.'),
  nodejs_eventloop_active_seconds_total: counter('Time that the event loop was busy.'),
  nodejs_eventloop_idle_seconds_total: counter('Time that the event loop was idle.'),
}

/** Made before the log and the host, which count into it. */
export class AgentMetrics {
  readonly libp2p = new Libp2pMetrics()
  readonly #logged = new Counts('undernet_log_entries_total', ['level', 'event'])
  readonly #http = new HttpTimes()

  logged(level: string, event: string): void {
    this.#logged.add([level, event])
  }

  part(parts: readonly Part[]): Part {
    return {
      routes: metricsRoutes(async () => ({ text: await this.#text(parts, await measureLagSeconds()) })),
      http: (app) => {
        this.#http.watch(app)
        app.get('/metrics', async (_request, reply) => {
          const lagSeconds = await measureLagSeconds()
          return await reply.type(EXPOSITION_TYPE).send(await this.#text(parts, lagSeconds))
        })
      },
    }
  }

  async #text(parts: readonly Part[], lagSeconds: number): Promise<string> {
    const own = exposition(METRICS, [
      { name: 'undernet_build_info', value: 1, labels: { version: VERSION, node_version: process.versions.node } },
      ...this.#logged.samples(),
      ...this.#http.samples(),
      ...(await this.libp2p.samples()),
      ...processSamples(lagSeconds),
    ])
    return own + parts.map(({ metrics }) => (metrics ? exposition(metrics.table, metrics.samples()) : '')).join('')
  }
}
