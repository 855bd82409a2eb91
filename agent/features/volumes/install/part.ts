/** `agent install --volumes`: the root helper that mounts volumes. machine.ts has its files and commands. */

import { resolve } from 'node:path'
import { apply, beginHelper, isNewProgram } from '../../../system/install/installation.ts'
import { RELOAD, runCommand } from '../../../system/install/machine.ts'
import type { HelperPart } from '../../../system/install/parts.ts'
import { undoesUnit } from '../../../system/install/undo.ts'
import {
  checkVolumes,
  chooseDirectory,
  hasImages,
  IS_LISTENING,
  imageDirectory,
  makeDirectory,
  REFRESH_VOLUMES,
  RESTART_HELPER,
  removeImages,
  START_VOLUMES,
  STOP_VOLUMES,
  stopVolumes,
  VOLUMES_SERVICE_FILE,
  volumesFiles,
} from './machine.ts'
import { VOLUMES_IMAGES } from './units.ts'

export const volumesPart: HelperPart = {
  name: 'volumes',
  help: {
    argument: '[directory]',
    install: 'let the agent mount volumes, with a root helper that keeps them in this directory',
    uninstall: 'unmount all volumes, and remove only their root helper',
  },
  examples: { install: ['install --volumes /srv/volumes --dry-run', 'preview the setup for volumes on another disk'] },
  installed: { marker: VOLUMES_SERVICE_FILE, files: (root) => volumesFiles(root, imageDirectory(root)) },
  restarts: [{ paths: [VOLUMES_SERVICE_FILE], command: RELOAD }],
  hasData: true,

  async check(root, directory) {
    await checkVolumes(runCommand)
    chooseDirectory(root, directory)
  },

  async install(installation) {
    const { options, root } = installation
    const directory = typeof options.volumes === 'string' ? resolve(options.volumes) : imageDirectory(root)
    const { steps, isChanged } = beginHelper('volumes', volumesFiles(root, directory), installation)
    const isListening = (await runCommand(IS_LISTENING)).status === 0
    const isDown = options.volumes && !isListening
    const start = options.volumes || isListening ? START_VOLUMES : REFRESH_VOLUMES
    if (!options.dryRun && options.volumes) makeDirectory(root, directory)
    await apply(steps, isChanged || isDown ? start : isNewProgram(installation) ? [RESTART_HELPER] : [], installation)
  },

  removal({ root, isPurge, isWhole }, plan) {
    const path = imageDirectory(root)
    const name = `this machine’s volumes and copies (${path})`
    const purge = isWhole
      ? `sudo rm -r ${[...new Set([path, VOLUMES_IMAGES])].join(' ')}`
      : 'sudo agent uninstall --volumes --purge'
    return {
      ...(undoesUnit(plan, root, VOLUMES_SERVICE_FILE) && {
        commands: STOP_VOLUMES,
        planNote: 'Volumes are unmounted once their helper has stopped.',
        stop: [() => stopVolumes(runCommand)],
      }),
      ...(hasImages(root) && { data: { path, name, kept: name, purge }, hasRemains: isPurge }),
      ...(isPurge && { finish: async () => removeImages(root) }),
    }
  },
}
