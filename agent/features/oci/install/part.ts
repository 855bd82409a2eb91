/** `agent install --containers`: makes Podman, CRI-O and containerd pull images through the agent. */

import { parse } from 'smol-toml'
import { withBlock, withoutBlock } from '../../../system/install/block.ts'
import { type Wanted, wholeFile } from '../../../system/install/change.ts'
import { hasCommand } from '../../../system/install/machine.ts'
import type { ClientPart, ClientSettings } from '../../../system/install/parts.ts'
import { unheldHttpPort } from '../../../system/install/ports.ts'
import type { Root } from '../../../system/install/root.ts'
import { markedUrls, serviceConfig, urlOf } from '../../../system/install/service-config.ts'
import { withMark } from '../../../system/systemd/client-marks.ts'
import { PODMAN_CONF } from '../../../tools/config/paths.ts'
import { mirroredRegistry, ociConf } from '../client-conf.ts'
import { OCI_KEYS } from '../keys.ts'
import type { OciConf } from '../schemas.ts'
import { ociConfOf } from './settings.ts'

const CONTAINERD_CONF = '/etc/containerd/config.toml'
/** The plugins that hold the registry settings in containerd 1 and 2. */
const CRI_PLUGINS = ['io.containerd.grpc.v1.cri', 'io.containerd.cri.v1.images']

export const containersPart: ClientPart = {
  name: 'containers',
  help: {
    install: 'let podman and containerd pull through the agent',
    uninstall: 'remove only the podman and containerd settings',
  },
  question: 'This makes container engines pull images through the agent. Continue?',
  restarts: [
    { paths: [CONTAINERD_CONF], command: ['systemctl', 'try-restart', 'containerd.service'] },
    // Both cache the file. Their containers keep running.
    { paths: [PODMAN_CONF], command: ['systemctl', 'try-restart', 'podman.service'] },
    { paths: [PODMAN_CONF], command: ['systemctl', 'try-reload-or-restart', 'crio.service'] },
  ],
  isHere: (root) => hasPodman(root) || hasContainerd(root),
  unheldPort: unheldHttpPort,

  async settings(agent, root) {
    const config = serviceConfig(root, OCI_KEYS)
    const all: ClientSettings = { wanted: [], notes: [] }
    if (hasPodman(root)) all.wanted.push(...markedFiles(await ociConfOf(agent, 'podman', config)))
    if (hasContainerd(root)) {
      const conf = await ociConfOf(agent, 'containerd', config)
      all.wanted.push(...markedFiles(conf).filter(({ path }) => path !== CONTAINERD_CONF))
      const cri = conf.files.find(({ path }) => path === CONTAINERD_CONF)
      const planned = containerdConf(cri?.lines ?? [], root.readSettings(CONTAINERD_CONF)?.toString('utf8'))
      if (typeof planned === 'string') all.notes.push(planned)
      else if (planned !== undefined) all.wanted.push(planned)
    }
    return all
  },

  async refreshed(root) {
    const config = serviceConfig(root, OCI_KEYS)
    const [url, registries] = [urlOf(config), config.registries.map(mirroredRegistry)]
    const podmanText = root.readSettings(PODMAN_CONF)?.toString('utf8') ?? ''
    const podmans = registries.filter(({ prefix }) => podmanText.includes(`prefix = ${JSON.stringify(prefix)}`))
    const wanted = [ociConf('podman', url, podmans), ociConf('containerd', url, registries)]
      .flatMap(markedFiles)
      .filter(({ path }) => markedUrls(root, path).includes(url))
    return { wanted, notes: [] }
  },
}

function markedFiles({ url, files }: OciConf): Wanted[] {
  return files.map(({ path, lines }) => wholeFile('containers', path, withMark(url, lines)))
}

/**
 * Plans to append the lines to containerd's configuration, if the result is valid TOML and overrides no setting. Returns undefined if it is already
 * configured this way, or a note if the user has to decide.
 */
export function containerdConf(lines: readonly string[], there: string | undefined): Wanted | string | undefined {
  const wanted: Wanted = { kind: 'block', part: 'containers', path: CONTAINERD_CONF, lines }
  if (there === undefined) return { ...wanted, lines: ['version = 2', ...lines] }
  const byHand = `${CONTAINERD_CONF} must be edited manually: it should contain\n${lines.join('\n')}`
  try {
    const rest = withoutBlock(there) ?? there
    const configured = configPath(parse(rest))
    if (configured !== undefined)
      return lines.some((line) => line.includes(JSON.stringify(configured))) ? undefined : byHand
    // If the installer created the file, the version line is part of the block.
    if (rest === '') return { ...wanted, lines: ['version = 2', ...lines] }
    parse(withBlock(rest, lines))
    return wanted
  } catch {
    return byHand
  }
}

function configPath(conf: Record<string, unknown>): unknown {
  const inner = (value: unknown, key: string) =>
    typeof value === 'object' && value !== null ? (value as Record<string, unknown>)[key] : undefined
  for (const plugin of CRI_PLUGINS) {
    const found = inner(inner(inner(conf.plugins, plugin), 'registry'), 'config_path')
    if (found !== undefined && found !== '') return found
  }
  return undefined
}

function hasPodman(root: Root): boolean {
  return root.stat('/etc/containers') !== undefined || hasCommand('podman')
}

function hasContainerd(root: Root): boolean {
  return root.stat('/etc/containerd') !== undefined || hasCommand('containerd')
}
