/**
 * `agent start`: runs the agent in the foreground, with a flag for each configuration key. The daemon's code is loaded only after the
 * configuration has been validated.
 */

import type { Command } from 'commander'
import { AgentError } from '../../../base/error.ts'
import { isFixedByRoot } from '../../../linux/files/shared-directory.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import type { DaemonConfig } from '../../../tools/config/common-keys.ts'
import type { LoadConfig, LoadedConfig } from '../../../tools/config/config.ts'
import { hasService, isService, SERVICE_CONFIG, SERVICE_STATE } from '../../../tools/config/paths.ts'
import type { Key, Keys } from '../../../tools/config/values.ts'
import type { StartNode } from '../run.ts'

type Flags = Record<string, string | boolean | string[] | undefined>

type Daemon<Config> = { KEYS: Keys; loadConfig: LoadConfig<Config>; loadNode: () => Promise<StartNode<Config>> }

export function addStart<Config extends DaemonConfig>(
  line: CommandLine,
  { KEYS, loadConfig, loadNode }: Daemon<Config>,
): void {
  const command = line.command({
    usage: 'start',
    summary: 'run the agent in the foreground',
    details:
      'If the service is installed, use `sudo systemctl start undernet` instead. Each flag is also a key in the configuration file (listen, max_peers, ...) and an environment variable (UNDERNET_LISTEN, ...).',
    examples: [
      ['start', 'find peers on this network and share with them'],
      ['start --bootstrap /ip4/192.0.2.7/tcp/7477', 'connect to a node outside the local network'],
      [
        'start --state /tmp/b --listen /ip4/127.0.0.1/tcp/0 --http off --proxy off --dns off',
        'run a second agent on this machine',
      ],
    ],
  })
  command.option('--config <file>', 'configuration file')
  for (const [key, entry] of KEYS) addFlag(command, key, entry)
  command.action(async ({ config: file, ...options }: Flags) => {
    const flags = Object.fromEntries(KEYS.keys().map((key) => [key, options[camelCase(key)]]))
    const { HeldSockets } = await import('../../../system/systemd/held-sockets.ts')
    const sockets = HeldSockets.fromEnvironment()
    try {
      const config = loadConfig({ flags, file: file as string | undefined })
      refuseSecondNode(config)
      refuseMovedState(config.values.state)
      const [{ runAgent }, startNode] = await Promise.all([import('../run.ts'), loadNode()])
      line.endWith(await runAgent(startNode, config, sockets))
    } catch (error) {
      await sockets.refuseAll()
      throw error
    }
  })
}

/** A second node would take the service's ports and answer commands in its place, so it has to be asked for. */
function refuseSecondNode({ entries }: LoadedConfig): void {
  const isDeliberate = entries.some(({ key, origin }) => key === 'state' && origin !== 'default')
  if (isDeliberate || isService(process.env) || !hasService()) return
  throw new AgentError('usage', 'the agent is installed as a service here, and this would start a second node', {
    next: 'Run `sudo systemctl start undernet`. If you do want a second node, give it a directory with --state.',
  })
}

/** `agent restore` and a purge act on the usual directory, and would leave an intruder's changes or the keys in any other. */
function refuseMovedState(state: string): void {
  if (process.env.STATE_DIRECTORY !== SERVICE_STATE || state === SERVICE_STATE) return
  // mount follows links, and systemd then gives the target to the service's user.
  const instead =
    isFixedByRoot(state) && /^[\w./-]+$/.test(state)
      ? `To use that directory, add "${state} ${SERVICE_STATE} none bind" to /etc/fstab, and run \`sudo mount ${SERVICE_STATE}\`.`
      : `To use another disk, mount it at ${SERVICE_STATE}.`
  throw new AgentError('usage', `the service keeps its state in ${SERVICE_STATE}, but \`state\` is set to ${state}`, {
    next: `Remove \`state\` from ${SERVICE_CONFIG}. ${instead}`,
  })
}

/** Flags have no defaults, so that the loader can tell whether one was given. */
function addFlag(command: Command, key: string, { help, kind }: Key): void {
  const flag = `--${key.replaceAll('_', '-')}`
  if (kind.form.is === 'boolean') {
    command.option(flag, help).option(flag.replace('--', '--no-'), `do not ${help}`)
  } else if (kind.form.is === 'list') {
    const collect = (value: string, before: string[] | undefined) => [...(before ?? []), value]
    command.option(`${flag} <value>`, `${help}; repeatable`, collect)
  } else command.option(`${flag} <value>`, help)
}

/** The property name that commander gives a flag. */
function camelCase(key: string): string {
  return key.replace(/_([a-z])/g, (_, letter: string) => letter.toUpperCase())
}
