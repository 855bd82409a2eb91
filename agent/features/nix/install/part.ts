/** `agent install --nix`: makes Nix use the agent as a binary cache and trust its key. */
import { AgentError } from '../../../base/error.ts'
import { linesInBlock } from '../../../system/install/block.ts'
import { applyChange, type Step, type Wanted } from '../../../system/install/change.ts'
import type { Installation } from '../../../system/install/installation.ts'
import { hasCommand, must, RELOAD, RESTART_AGENT, runCommand } from '../../../system/install/machine.ts'
import type { ClientPart } from '../../../system/install/parts.ts'
import { unheldHttpPort } from '../../../system/install/ports.ts'
import type { Root } from '../../../system/install/root.ts'
import { markedUrls, serviceConfig } from '../../../system/install/service-config.ts'
import type { Undoing } from '../../../system/install/undo.ts'
import { withMark } from '../../../system/systemd/client-marks.ts'
import { nixConf } from '../client-conf.ts'
import { CACHE_NIXOS_ORG } from '../keys.ts'
import {
  checkDaemonUsers,
  HIDDEN_DAEMON_FILE,
  hiddenDaemonFiles,
  hideNixDaemon,
  NIX_CONF,
  NIX_CUSTOM_CONF,
  nixConfFile,
  unhiddenDaemonNotes,
} from './nix-daemon.ts'
import { nixConfOf } from './settings.ts'

export const nixPart: ClientPart = {
  name: 'nix',
  help: { install: 'add the agent to nix.conf', uninstall: 'remove only the Nix settings' },
  examples: { uninstall: ['uninstall --nix', 'only the lines in nix.conf'] },
  question:
    'This makes Nix use the agent as a binary cache and trust its key. Like any trusted key, it can replace programs in /nix/store, including root’s. Continue?',
  restarts: [
    { paths: [NIX_CONF, NIX_CUSTOM_CONF], command: ['systemctl', 'try-restart', 'nix-daemon.service'] },
    { paths: [HIDDEN_DAEMON_FILE], command: RELOAD },
    { paths: [HIDDEN_DAEMON_FILE], command: RESTART_AGENT },
  ],
  isHere: (root) => root.stat('/etc/nix') !== undefined || root.has('/nix') || hasCommand('nix'),
  unheldPort: unheldHttpPort,
  warnings: checkDaemonUsers,

  async settings(agent, root) {
    const { url, lines, publicKey } = await nixConfOf(agent, serviceConfig(root, {}))
    const addsKey = (changed: readonly string[]) =>
      publicKey !== trustedKey(root) && changed.includes(nixConfFile(root))
    return {
      wanted: nixFiles(url, lines, root),
      notes: unhiddenDaemonNotes(),
      checkUpdate(changed) {
        if (addsKey(changed))
          throw new AgentError('failed', `the agent has a new signing key, ${publicKey}`, {
            next: 'Make sure that you expected that.',
          })
      },
      prepare: (changed) => (addsKey(changed) ? { commands: [RESTART_AGENT], run: hideDaemon } : undefined),
    }
  },

  async refreshed(root) {
    const [[url], key] = [markedUrls(root, nixConfFile(root)), trustedKey(root)]
    return { wanted: url && key ? nixFiles(url, nixConf(`${url}/nix`, key).lines, root) : [], notes: [] }
  },

  reviseUndo: (plan, { root, isWhole }) =>
    plan.map((one) =>
      one.entry.path === HIDDEN_DAEMON_FILE && one.action !== 'gone' && !isWhole && mayStillTrust(root, plan)
        ? { entry: one.entry, action: 'keep', note: `${NIX_CONF} may still trust the agent` }
        : one,
    ),
}

/** The agent must have lost sight of nix-daemon before Nix trusts its key. */
async function hideDaemon(steps: readonly Step[], { root, manifest }: Installation): Promise<Step[]> {
  const hiding = steps.find(({ wanted }) => wanted.path === HIDDEN_DAEMON_FILE)
  if (hiding) {
    applyChange(hiding, root, manifest)
    await must(runCommand, RELOAD)
  }
  await hideNixDaemon()
  return steps.filter((step) => step !== hiding)
}

/** The key in our block of nix.conf. */
function trustedKey(root: Root): string | undefined {
  const ours = linesInBlock(root.readSettings(nixConfFile(root))?.toString('latin1') ?? '') ?? []
  return /^extra-trusted-public-keys = (\S+)/m.exec(ours.join('\n'))?.[1]
}

function nixFiles(url: string, lines: readonly string[], root: Root): Wanted[] {
  return [...hiddenDaemonFiles(), { kind: 'block', part: 'nix', path: nixConfFile(root), lines: withMark(url, lines) }]
}

/** Whether Nix may trust the agent once the plan is carried out. Its key can have any name, and can be in an included file. */
function mayStillTrust(root: Root, plan: readonly Undoing[]): boolean {
  if (root.isExposed(NIX_CONF)) return true
  const { action, after } = plan.find(({ entry }) => entry.path === NIX_CONF) ?? {}
  const left = action === 'remove' ? '' : (after ?? root.read(NIX_CONF)?.toString('latin1') ?? '')
  return left.split('\n').some((line) => {
    const [name = '', , ...keys] = line.replace(/#.*/, '').trim().split(/\s+/)
    if (/^!?include$/.test(name)) return true
    return name.endsWith('-public-keys') && keys.some((key) => key !== CACHE_NIXOS_ORG)
  })
}
