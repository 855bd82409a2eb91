/** `agent install --run`: the rootless Podman that runs the agent's containers. podman.ts plans its files and commands. */
import { RUN_HOME, RUN_USER } from '../../../linux/run-user.ts'
import { createUserCommand, endAccount } from '../../../system/install/account.ts'
import { shownSteps } from '../../../system/install/commands/changes.ts'
import { apply, type Installation, noteKept, planPart } from '../../../system/install/installation.ts'
import { checkWritable, must, RELOAD, runCommand } from '../../../system/install/machine.ts'
import { removeTrees, uncover } from '../../../system/install/mounts.ts'
import type { HelperPart, Removal, Removing, Setup } from '../../../system/install/parts.ts'
import { accountOf, removeUser } from '../../../system/install/service.ts'
import { drainMachine } from '../commands/drain.ts'
import {
  checkPodman,
  GATEWAY_ACCESS_FILE,
  podmanCommands,
  podmanFiles,
  podmanRemoval,
  podmanState,
  SYSUSERS_FILE,
  UNLOCK_USER,
} from './podman.ts'
import { RUN_DIRECTORIES, RUN_SYSUSERS } from './podman-units.ts'

const VOLUMES = `the images and volumes of containers (${RUN_HOME})`

export const runPart: HelperPart = {
  name: 'run',
  help: {
    install: 'let the agent run containers, with a rootless Podman under its own user',
    uninstall: 'stop all containers, lock their user and end its processes, and remove only the setup for running them',
  },
  examples: {
    install: ['install --run --dry-run', 'preview the setup for running containers'],
    uninstall: ['uninstall --run', 'stop all containers, and keep their volumes'],
  },
  installed: { marker: SYSUSERS_FILE, files: podmanFiles },
  restarts: [{ paths: [GATEWAY_ACCESS_FILE], command: RELOAD }],
  hasData: true,
  hasOwnUser: true,
  check: (root) => checkPodman(root, runCommand),
  install: installPodman,
  removal,
}

/** Moves the apps away before Podman stops. Before only the helper for volumes stops, just saves the volumes. */
export const drain: Setup['drain'] = async (helpers, session, signal) => {
  if (helpers.includes('run')) await drainMachine(session, {}, signal)
  else if (helpers.includes('volumes')) await drainMachine(session, { keep: 'apps' }, signal)
}

export const resume: Setup['resume'] = async (helpers, { client }, signal) => {
  if (helpers.includes('run')) await client.delete('drain', {}, signal)
}

/** Sets up the Podman that runs the agent's containers. Without --run, only updates its files. */
async function installPodman(installation: Installation): Promise<void> {
  const { options, root, manifest } = installation
  const isUnfinished = manifest.isUnfinished('run')
  const plan = () => planPart('run', podmanFiles(root), installation)
  let steps = plan()
  noteKept(steps, installation)
  if (!options.run && !isUnfinished && shownSteps(steps).every(({ action }) => action === 'keep')) return
  if (!options.dryRun) {
    checkWritable(
      root,
      steps.map(({ wanted }) => wanted.path),
    )
    manifest.begin('run')
  }
  // The user comes first, because one of the paths contains its uid.
  const isNew = accountOf(root, RUN_USER) === undefined
  if (isNew) {
    if (!options.dryRun) manifest.record({ kind: 'user', path: RUN_USER, part: 'run' })
    await apply(steps.slice(0, 1), [createUserCommand(root, RUN_SYSUSERS)], installation)
    steps = plan().slice(1)
  }
  // The files come before any look at what an intruder controls, which could otherwise keep them out of date.
  await apply(steps, [], installation)
  if (!options.dryRun)
    await uncover(
      runCommand,
      RUN_DIRECTORIES.map(({ path }) => path),
    )
  const state = { ...(await podmanState(root, runCommand)), isUnfinished, mayStart: options.run === true }
  const unlock = options.run && !isNew && !state.isManagerActive ? [UNLOCK_USER] : []
  await apply([], [...unlock, ...podmanCommands(steps, root, state)], installation)
}

function removal({ root, manifest, isPurge, isWhole }: Removing): Removal {
  const finish = async () => root.has(RUN_HOME) || (await removeUser(root, runCommand, manifest, RUN_USER))
  const podman = podmanRemoval(root, manifest, isPurge)
  if (podman === undefined) return { finish }
  const end = () => endAccount(root, runCommand, manifest, RUN_USER)
  const purge = isWhole ? `sudo rm -r ${RUN_HOME} && sudo userdel ${RUN_USER}` : 'sudo agent uninstall --run --purge'
  return {
    commands: [...podman.stop, ['rm', '-rf', '--one-file-system', '--', ...podman.directories]],
    stop: [...podman.stop.map((command) => () => must(runCommand, command)), end],
    // Until the home is gone, mail can start a program through its .forward.
    clean: [() => removeTrees(runCommand, podman.directories), ...(isPurge ? [end] : [])],
    finish,
    trees: [RUN_HOME],
    ...(root.has(RUN_HOME) && {
      data: { path: RUN_HOME, name: VOLUMES, kept: `${VOLUMES}, and the user ${RUN_USER}`, purge },
    }),
  }
}
