/** docs/reference/metrics.md: every metric of /metrics with its type and labels, from the tables of the features. */
import { globSync } from 'node:fs'
import { join } from 'node:path'
import type { MetricTable } from '../agent/base/metric.ts'

const files = globSync(join(import.meta.dirname, '../agent/features/*/feature.ts')).sort()
const features: { METRICS?: MetricTable }[] = await Promise.all(files.map((file) => import(file)))

/** The metrics of all features, with their names. */
export const ALL_METRICS = features.flatMap(({ METRICS = {} }) => Object.entries(METRICS))

const HEAD = `# Metrics

<!-- Made by \`npm run reference\` from the METRICS table of each feature. -->

\`http://127.0.0.1:7478/metrics\` serves these to Prometheus, or to any other program on this machine. No label names a peer. [nix/alerts.yml](../../nix/alerts.yml) has
rules for alerts.

`

export function metricsPage(): string {
  const families = Map.groupBy(ALL_METRICS, ([name]) => name.split('_', 1)[0] as string)
  const sections = [...families].map(([family, rows]) =>
    [
      `## ${family}`,
      '',
      '| metric | type | what | labels |',
      '|---|---|---|---|',
      ...rows.map(([name, { type, help, labels }]) => {
        const cells = [`\`${name}\``, type, help, labels.map((label) => `\`${label}\``).join(', ')]
        return `| ${cells.join(' | ')} |`
      }),
    ].join('\n'),
  )
  return `${HEAD}${sections.join('\n\n')}\n`
}
