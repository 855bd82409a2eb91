/**
 * How a feature declares its Prometheus metrics: it exports a table named `METRICS` from its feature.ts. The reference is generated from these
 * tables, and the alert rules are tested against them.
 *
 * Names follow https://prometheus.io/docs/practices/naming/: base units, the unit last, `_total` on counters. No label holds a peer's id or
 * name: that would make one series per peer, and whoever collects them would keep it.
 */

/** A value, followed by the values of the metric's labels in their order. */
type Series = readonly [value: number, ...labels: string[]]
/** Returns undefined while there is no value yet. */
type Read<Source> = (source: Source) => number | undefined | readonly Series[]

type Metric<Source> = {
  type: 'counter' | 'gauge' | 'histogram'
  help: string
  labels: readonly string[]
  read?: Read<Source> | undefined
}

export type MetricTable<Source = never> = Readonly<Record<string, Metric<Source>>>

export type Sample = {
  name: string
  value: number
  labels?: Readonly<Record<string, string>>
  /** Histograms only. */
  part?: '_bucket' | '_sum' | '_count'
}

export type Meter = { table: MetricTable; samples(): Sample[] }

export function gauge<Source>(help: string, labels: string[] = [], read?: Read<Source>): Metric<Source> {
  return { type: 'gauge', help, labels, read }
}

export function counter<Source>(help: string, labels: string[] = [], read?: Read<Source>): Metric<Source> {
  return { type: 'counter', help, labels, read }
}

/** Reads a table from its source at each scrape. Series with equal labels are added up, so a list is counted by giving 1 per item. */
export function meter<Source>(table: MetricTable<Source>, source: Source): Meter {
  const samples = () =>
    Object.entries(table).flatMap(([name, { labels, read }]): Sample[] => {
      const result = read?.(source) ?? []
      if (typeof result === 'number') return [{ name, value: result }]
      return [...Map.groupBy(result, ([, ...values]) => values.join('\0')).values()].map((equal) => ({
        name,
        value: equal.reduce((sum, [value]) => sum + value, 0),
        labels: Object.fromEntries(labels.map((label, at) => [label, String(equal[0]?.[at + 1])])),
      }))
    })
  return { table, samples }
}
