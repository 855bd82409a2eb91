/**
 * Generated files that are checked in, by path. `npm run reference` writes them, and test/nix/generated.test.ts fails when they are stale.
 */
import { commandsPage } from './commands-page.ts'
import { configurationPage } from './configuration-page.ts'
import { metricsPage } from './metrics-page.ts'
import { optionsJson, runJson, unitJson, volumesJson, vpnJson } from './options.ts'

export const generated: ReadonlyMap<string, () => string> = new Map([
  ['docs/reference/commands.md', commandsPage],
  ['docs/reference/configuration.md', configurationPage],
  ['docs/reference/metrics.md', metricsPage],
  ['nix/options.json', optionsJson],
  ['nix/run.json', runJson],
  ['nix/volumes.json', volumesJson],
  ['nix/vpn.json', vpnJson],
  ['nix/unit.json', unitJson],
])
