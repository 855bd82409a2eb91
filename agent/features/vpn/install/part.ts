/** `agent install --vpn`: the helper that sets up WireGuard and nftables. machine.ts has its files and commands. */
import { apply, beginHelper, isNewProgram } from '../../../system/install/installation.ts'
import { RELOAD, runCommand } from '../../../system/install/machine.ts'
import type { HelperPart } from '../../../system/install/parts.ts'
import { MODIFIED, undoesUnit } from '../../../system/install/undo.ts'
import {
  checkAllowFile,
  checkVpn,
  IS_VPN_RUNNING,
  REFRESH_VPN,
  RESTART_VPN,
  START_VPN,
  STOP_VPN,
  stopVpn,
  VPN_SERVICE_FILE,
  vpnFiles,
} from './machine.ts'

export const vpnPart: HelperPart = {
  name: 'vpn',
  help: {
    install: 'let the agent set up a VPN, with a helper that may only change network settings',
    uninstall: 'take this machine off the VPN, and remove only its helper',
  },
  examples: { install: ['install --vpn --dry-run', 'preview the setup for the VPN'] },
  installed: { marker: VPN_SERVICE_FILE, files: vpnFiles },
  restarts: [{ paths: [VPN_SERVICE_FILE], command: RELOAD }],

  async check(root) {
    await checkVpn(runCommand)
    checkAllowFile(root)
  },

  async install(installation) {
    const { options, root } = installation
    const { steps, isChanged } = beginHelper('vpn', vpnFiles(root), installation)
    const isDown = options.vpn && (await runCommand(IS_VPN_RUNNING)).status !== 0
    const start = options.vpn ? START_VPN : REFRESH_VPN
    await apply(steps, isChanged || isDown ? start : isNewProgram(installation) ? [RESTART_VPN] : [], installation)
  },

  /** A purge also removes what the user has edited, such as the allowed routes, which a later installation would obey. */
  reviseUndo: (plan, { isPurge }) =>
    plan.map((one) =>
      isPurge && one.note === MODIFIED && one.entry.kind === 'file' && one.entry.before === null
        ? { ...one, action: 'remove' }
        : one,
    ),

  removal: ({ session, root }, plan) =>
    undoesUnit(plan, root, VPN_SERVICE_FILE)
      ? { commands: STOP_VPN, stop: [async () => session.terminal.note(...(await stopVpn(runCommand)))] }
      : {},
}
