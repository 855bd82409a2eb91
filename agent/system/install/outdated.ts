/** Tells `agent doctor` which parts differ from what this version installs. Any user may ask, so it goes by the files and not by the manifest. */

import type { Check } from '../../tools/api/schemas.ts'
import { Manifest } from './manifest.ts'
import type { ClientPart, HelperPart } from './parts.ts'
import type { Root } from './root.ts'

/** `read` returns undefined for a file that is missing. */
export function checkInstallation(
  parts: readonly (ClientPart | HelperPart)[],
  root: Root,
  read: (path: string) => string | undefined,
): Check[] {
  if (!Manifest.exists(root)) return []
  return parts.flatMap(({ name: part, installed }) => {
    if (installed === undefined || read(installed.marker) === undefined) return []
    const outdated = installed
      .files(root)
      .filter((one) => one.kind === 'file' && !one.isYours && read(one.path) !== one.text)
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
