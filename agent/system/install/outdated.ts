/** Tells `agent doctor` which parts differ from what this version installs. Any user may ask, so it goes by the files and not by the manifest. */
import type { Check } from '../../tools/api/schemas.ts'
import type { Wanted } from './change.ts'
import { Manifest, type Part } from './manifest.ts'
import { podmanFiles, SYSUSERS_FILE } from './podman.ts'
import { DNS_UNIT_FILE, dnsFiles } from './programs.ts'
import type { Root } from './root.ts'
import { imageDirectory, VOLUMES_SERVICE_FILE, volumesFiles } from './volumes.ts'
import { VPN_SERVICE_FILE, vpnFiles } from './vpn.ts'

/** Each with the file that marks it as installed. Nix and container engines have checks of their own. */
const CHECKED: readonly (readonly [Part, marker: string, files: (root: Root) => Wanted[]])[] = [
  ['dns', DNS_UNIT_FILE, dnsFiles],
  ['run', SYSUSERS_FILE, podmanFiles],
  ['volumes', VOLUMES_SERVICE_FILE, (root) => volumesFiles(root, imageDirectory(root))],
  ['vpn', VPN_SERVICE_FILE, vpnFiles],
]

/** `read` returns undefined for a file that is missing. */
export function checkInstallation(root: Root, read: (path: string) => string | undefined): Check[] {
  if (!Manifest.exists(root)) return []
  return CHECKED.flatMap(([part, marker, files]) => {
    if (read(marker) === undefined) return []
    const outdated = files(root).filter((one) => one.kind === 'file' && !one.isYours && read(one.path) !== one.text)
    if (outdated.length === 0) return []
    return {
      id: 'install.outdated',
      name: 'installation',
      state: 'warning',
      message: `the setup for --${part} is out of date or was edited: ${outdated.map(({ path }) => path).join(', ')}`,
      next: `Run \`sudo agent install --${part}\`. It leaves files that you have edited: remove those first.`,
    }
  })
}
