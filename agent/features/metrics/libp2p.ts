/**
 * Exports the useful subset of libp2p's metrics. libp2p registers each metric by name, and gets either an exported one or a no-op. Most are computed
 * at scrape time and cost nothing until then.
 *
 * Some of libp2p's names break Prometheus conventions (gauges ending in `_total`, several values in one label), and some labels contain peer
 * addresses, so FROM maps each metric. @libp2p/prometheus-metrics and prom-client would export everything unchanged, and add a registry that the
 * agent has no other use for.
 */
import type { Metrics, MultiaddrConnection } from '@libp2p/interface'
import type { Sample } from '../../base/metric.ts'
import { interceptReads } from '../../engine/mesh/patches/message-streams.ts'
import { Counts } from './counts.ts'

type Group = Partial<Record<string, number | true>>
type Place = { name: string; labels: Readonly<Record<string, string>> }
type Naming = {
  name: string
  labels: readonly string[]
  /** Maps libp2p's label to our label values. */
  words: (key: string) => readonly string[]
  /** The metric has no label in libp2p. */
  isOne?: true
  /** The key that holds the sum of the others. */
  sum?: string
}

/** By libp2p's name. */
const FROM: Readonly<Record<string, Naming>> = {
  libp2p_connection_manager_connections: one('libp2p_connections', 'state'),
  libp2p_protocol_streams_total: {
    name: 'libp2p_protocol_streams',
    labels: ['direction', 'protocol'],
    words: (key) => [key.split(' ', 1)[0] ?? '', key.slice(key.indexOf(' ') + 1)],
  },
  libp2p_dial_queue: { ...one('libp2p_dial_queue', 'state'), sum: 'size' },
  libp2p_tcp_dialer_events_total: one('libp2p_tcp_dialer_events_total', 'event'),
  libp2p_connection_manager_dials_total: one('libp2p_upgrades_total', 'direction'),
  libp2p_connection_manager_dials_inbound_errors_total: two(
    'libp2p_upgrade_errors_total',
    'direction',
    'inbound',
    'error',
  ),
  libp2p_connection_manager_dials_outbound_errors_total: two(
    'libp2p_upgrade_errors_total',
    'direction',
    'outbound',
    'error',
  ),
  libp2p_noise_xxhandshake_successes_total: fixed('libp2p_noise_handshakes_total', 'result', 'success'),
  libp2p_noise_xxhandshake_error_total: fixed('libp2p_noise_handshakes_total', 'result', 'error'),
  libp2p_noise_encrypted_packets_total: fixed('libp2p_noise_packets_total', 'operation', 'encrypted'),
  libp2p_noise_decrypted_packets_total: fixed('libp2p_noise_packets_total', 'operation', 'decrypted'),
  libp2p_noise_decrypt_errors_total: fixed('libp2p_noise_packets_total', 'operation', 'error'),
  libp2p_kad_dht_routing_table_size: { name: 'libp2p_kad_dht_routing_table_size', labels: [], words: () => [] },
  libp2p_kad_dht_inbound_rpc_requests_total: two('libp2p_kad_dht_rpc_requests_total', 'direction', 'inbound', 'type'),
  libp2p_kad_dht_outbound_rpc_requests_total: two('libp2p_kad_dht_rpc_requests_total', 'direction', 'outbound', 'type'),
  libp2p_kad_dht_inbound_rpc_errors_total: two('libp2p_kad_dht_rpc_errors_total', 'direction', 'inbound', 'type'),
  libp2p_kad_dht_outbound_rpc_errors_total: two('libp2p_kad_dht_rpc_errors_total', 'direction', 'outbound', 'type'),
}

function one(name: string, label: string): Naming {
  return { name, labels: [label], words: (key) => [key] }
}

function two(name: string, label: string, word: string, other: string): Naming {
  return { name, labels: [label, other], words: (key) => [word, key] }
}

function fixed(name: string, label: string, word: string): Naming {
  return { name, labels: [label], words: () => [word], isOne: true }
}

type Asked = { naming: Naming; calculate: () => unknown }

export class Libp2pMetrics {
  readonly #counts = new Map<string, Counts>()
  readonly #values = new Map<string, number>()
  readonly #asked: Asked[] = []
  readonly #transferred = new Counts('libp2p_data_transfer_bytes_total', ['direction'])
  readonly #received = this.#transferred.at(['received'])
  readonly #sent = this.#transferred.at(['sent'])

  /** For libp2p's option `metrics`. */
  readonly factory = (): Metrics => this.#metrics()

  async samples(): Promise<Sample[]> {
    const samples = [...this.#counts.values(), this.#transferred].flatMap((counts) => counts.samples())
    for (const [name, value] of this.#values) samples.push({ name, value })
    for (const { naming, calculate } of this.#asked) {
      const answer = await calculate()
      const values = typeof answer === 'number' ? { '': answer } : (answer as Record<string, number>)
      for (const [key, value] of Object.entries(values))
        if (key !== naming.sum) samples.push({ ...placeOf(naming, key), value })
    }
    return samples
  }

  #metrics(): Metrics {
    const register = (libp2pName: string, options?: { calculate?: () => unknown }) =>
      this.#register(libp2pName, options)
    return {
      trackMultiaddrConnection: (connection: MultiaddrConnection) => this.#track(connection),
      // Each protocol counts its own traffic.
      trackProtocolStream: () => undefined,
      registerMetric: register,
      registerMetricGroup: register,
      registerCounter: register,
      registerCounterGroup: register,
      registerHistogram: register,
      registerHistogramGroup: register,
      registerSummary: register,
      registerSummaryGroup: register,
      traceFunction: (_name: string, traced: unknown) => traced,
      createTrace: () => undefined,
    } as unknown as Metrics
  }

  #register(libp2pName: string, options?: { calculate?: () => unknown }) {
    const naming = FROM[libp2pName]
    if (naming === undefined) return SILENT
    if (options?.calculate !== undefined) {
      this.#asked.push({ naming, calculate: options.calculate })
      return SILENT
    }
    if (naming.labels.length === 0) {
      return { ...SILENT, update: (value: number) => this.#values.set(naming.name, value) }
    }
    const counts = this.#counts.get(naming.name) ?? new Counts(naming.name, naming.labels)
    this.#counts.set(naming.name, counts)
    if (naming.isOne) {
      const count = counts.at(naming.words(''))
      return {
        ...SILENT,
        increment: (by = 1) => {
          count.value += by
        },
      }
    }
    const increment = (values: Group) => {
      for (const [key, by = 0] of Object.entries(values)) counts.add(naming.words(key), by === true ? 1 : by)
    }
    return { ...SILENT, increment }
  }

  /** Counts a connection's bytes. Those of a relayed connection count in its carrier. */
  #track(connection: MultiaddrConnection): void {
    if (connection.remoteAddr.toString().includes('/p2p-circuit')) return
    interceptReads(connection, (data, read) => {
      this.#received.value += data.byteLength
      read(data)
    })
    const send = connection.send.bind(connection)
    connection.send = (data) => {
      this.#sent.value += data.byteLength
      return send(data)
    }
  }
}

function placeOf({ name, labels, words }: Naming, key: string): Place {
  const values = words(key)
  return { name, labels: Object.fromEntries(labels.map((label, at) => [label, values[at] ?? ''])) }
}

const nothing = () => undefined
/** The no-op for metrics that are not exported. */
const SILENT = {
  update: nothing,
  increment: nothing,
  decrement: nothing,
  reset: nothing,
  observe: nothing,
  timer: () => nothing,
}
