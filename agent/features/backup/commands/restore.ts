/** `agent restore`: restores a node from a backup, on any machine, or rolls back an upgrade. */

import { existsSync, statSync } from 'node:fs'
import { resolve } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { printable, shellWord } from '../../../base/printable.ts'
import { prepareServiceState, trustedOwners } from '../../../engine/state/owner.ts'
import { isFixedByRoot } from '../../../linux/files/shared-directory.ts'
import { workOnState } from '../../../system/helpers/state/state-work.ts'
import type { EndedTokens } from '../../../system/helpers/state/tokens.ts'
import { runCommand } from '../../../system/install/machine.ts'
import { removeTrees } from '../../../system/install/mounts.ts'
import { holdService } from '../../../system/systemd/service-hold.ts'
import { SERVICE_NAME } from '../../../system/systemd/unit.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { count, showSize } from '../../../tools/cli/measures.ts'
import { knownPassphrases, PASSPHRASE_FILE } from '../../../tools/cli/passphrase.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type { DaemonConfig } from '../../../tools/config/common-keys.ts'
import type { LoadConfig } from '../../../tools/config/config.ts'
import {
  configFile,
  hasService,
  SERVICE_CONFIG,
  SERVICE_RUNTIME,
  SERVICE_STATE,
  STOP_SERVICE,
  startService,
} from '../../../tools/config/paths.ts'

/** Enough to list 300,000 blobs. */
const DIRECTORY_BYTES_USUAL = 32 * 1024 * 1024

const FORGOTTEN = [
  'This node has forgotten later revocations and policy changes, until it meets a member that has them.',
  'Services, shared content, trusted Nix keys and VPN guests that you removed later are back: remove them again.',
  'Before you change a policy here, check that it is up to date and run `agent policy accept`. Then repeat any later renames.',
]

type Options = { state?: string; replace?: boolean; beforeUpgrade?: boolean; passphraseFile?: string }

export function addRestore(line: CommandLine, { loadConfig }: { loadConfig: LoadConfig<DaemonConfig> }): void {
  const command = line
    .command({
      usage: 'restore [file]',
      summary: 'restore a node from a backup; its agent must be stopped',
      details:
        'The restored node keeps its peer id, its memberships and its records. Its invitations, access tokens and dashboard links end. Content that is already there stays if the backup lists it and it matches its hash, which takes a while to check. Later content is moved aside. Only one machine may run as this node, so never start the old one again. If the service is installed, run this with sudo.',
      examples: [
        ['restore node.age', 'asks for the passphrase'],
        ['restore node.age --state ./node --passphrase-file pass', 'into another directory, without a prompt'],
        ['restore node.age --replace', 'move the existing state aside first'],
        ['restore --before-upgrade', 'roll the databases back, to run the previous version'],
      ],
    })
    .option('--state <directory>', 'the state directory')
    .option('--replace', 'move an existing node or other files there aside')
    .option('--before-upgrade', 'restore the copy made before the last upgrade instead of a file')
    .option(...PASSPHRASE_FILE)
  line.asks<[string | undefined], Options>(command, async ({ terminal, isJson }, options, file) => {
    if (options.state === '') throw new AgentError('usage', '--state needs a directory')
    const isRoot = process.getuid?.() === 0
    const isService = isRoot && options.state === undefined && (hasService() || existsSync(SERVICE_STATE))
    const directory = resolve(options.state ?? (isService ? SERVICE_STATE : loadConfig().values.state))
    if ((file === undefined) !== (options.beforeUpgrade === true))
      throw new AgentError('usage', 'specify either a file or --before-upgrade')
    if (!isService && options.state === undefined && hasService()) {
      const what = file === undefined ? '--before-upgrade' : `${shellWord(file)} --replace`
      throw new AgentError('not-allowed', 'the agent is installed as a service here, and only root can restore it', {
        next: `Run \`${STOP_SERVICE} && sudo agent restore ${what}\`. For a second node, use --state.`,
      })
    }
    const mayRun = isRoot && isServiceState(directory) && existsSync('/run/systemd/system')
    using _hold = mayRun ? await holdService() : undefined
    // A failure must not prevent the restore, and the next start reports what is in its way.
    if (mayRun) await removeTrees(runCommand, [SERVICE_RUNTIME]).catch(() => undefined)
    if (file === undefined) return await undo(directory, terminal, isJson)
    if (isRoot && directory === SERVICE_STATE) prepareServiceState(SERVICE_NAME)
    // An intruder could make its own link lead there for a moment.
    const isServices = directory === SERVICE_STATE || (isFixedByRoot(directory) === true && isServiceState(directory))
    const configPlace = isService || directory === SERVICE_STATE ? SERVICE_CONFIG : configFile(process.env)
    const { manifest, replaced, config, laterContent, ended, ...found } = await workOnState('restore', {
      file,
      directory,
      passphrase: await knownPassphrases(terminal, options.passphraseFile),
      // The agent wrote the backup, and root trusts its own configuration and the service's: a person has to look at it first.
      // With --state, the user's other nodes would read it too.
      configFile: isRoot || options.state !== undefined || configPlace === SERVICE_CONFIG ? undefined : configPlace,
      replace: options.replace === true,
      trustedOwners: trustedOwners({ isServices }),
      pid: process.pid,
    })
    const { peerId, name, made } = manifest
    const { damagedBlobs, stillAside, unreturned, links, unknown, directoryBytes, repositories } = found
    if (isJson)
      return terminal.json({
        state: directory,
        peerId,
        name,
        made,
        replaced: replaced ?? null,
        config: config ?? null,
        laterContent: laterContent ?? null,
        damagedBlobs,
        stillAside,
        unreturned,
        links,
        unknown,
        directoryBytes,
        repositories,
        ended,
      })
    terminal.print(`Restored ${printable(name)} (${peerId}) as of ${made} to ${directory}.`)
    if (replaced !== undefined)
      terminal.print(`The previous state was moved to ${replaced}, along with any that earlier restores had set aside.`)
    if (laterContent !== undefined)
      terminal.print(
        `Moved ${count(laterContent.items, 'stored item')} from after the backup (${showSize(laterContent.sizeBytes)}) to ${laterContent.directory}. What you published or pushed since then may still be listed, but is not served: publish or push it again, then delete that directory. If this was the wrong backup, keep it: restoring the right one brings that content back.`,
      )
    if (stillAside > 0)
      terminal.print(
        `Kept ${count(stillAside, 'unused item')} in ${directory}/blobs/replaced-*, where restores move later content. Delete what you no longer need.`,
      )
    if (unreturned > 0)
      terminal.print(
        `Could not bring back ${count(unreturned, 'item')} from ${directory}/blobs/replaced-*. Such a directory is on another disk, belongs to another user, or repeats damaged items. Delete those that are not yours, move the others to the disk of blobs, and restore again.`,
      )
    terminal.print(...endedLines(ended))
    if (damagedBlobs > 0)
      terminal.print(
        `Deleted ${count(damagedBlobs, 'stored item')} that had been damaged or changed, or had other hard links.`,
      )
    if (unknown > 0)
      terminal.print(
        `Kept ${count(unknown, 'unknown item')} in ${directory}/blobs or ${directory}/restic. The agent neither uses nor counts such items: delete any that are not yours.`,
      )
    if (repositories > 0)
      terminal.print(
        `Kept ${count(repositories, 'restic repository', 'restic repositories')} in ${directory}/restic, unchecked. After a break-in, delete any that you do not know, and have the owners of the others run \`restic check --read-data\`.`,
      )
    if (directoryBytes > DIRECTORY_BYTES_USUAL)
      terminal.print(
        `The kept directories take ${showSize(directoryBytes)} besides their files, and no quota counts that. On ext4, \`e2fsck -fD\` on the unmounted disk shrinks them.`,
      )
    if (links > 0)
      terminal.print(
        `Did not keep ${count(links, 'symbolic link')} at blobs or restic. To use another disk, mount it at ${directory} itself, with those directories on it, and restore again.`,
      )
    if (config !== undefined) terminal.print(`Its configuration is in ${config}.`)
    if (config !== undefined && config !== configPlace)
      terminal.print(
        `The agent reads ${configPlace} instead. To see what differs: ${isRoot ? 'sudo ' : ''}diff -N --no-dereference ${configPlace} ${config} | cat -v`,
      )
    terminal.note(
      ...FORGOTTEN,
      'A backup has no content, and no settings for Nix, containers or names. Once the agent runs, `agent doctor` lists what is missing.',
      ...(repositories === 0
        ? [
            'If the old machine kept restic repositories for members, copy the restic directory of its state before you wipe it.',
          ]
        : []),
      'Never start the old node again: two nodes with one key conflict.',
      ...(isService || directory === SERVICE_STATE
        ? [`Start this one: ${startService()}`]
        : [
            'If the backup may be from after a break-in, do not start it: its settings decide what the agent does with your files.',
            `Start this one: agent start${options.state === undefined ? '' : ` --state ${shellWord(directory)}`}`,
          ]),
    )
  })
}

/** Under any path, since it may be a link or a bind mount. */
function isServiceState(directory: string): boolean {
  if (directory === SERVICE_STATE) return true
  if (!existsSync(directory) || !existsSync(SERVICE_STATE)) return false
  const [given, own] = [statSync(directory, { bigint: true }), statSync(SERVICE_STATE, { bigint: true })]
  return given.dev === own.dev && given.ino === own.ino
}

function endedLines({ invitations, accessTokens }: EndedTokens = { invitations: 0, accessTokens: 0 }): string[] {
  const line = (total: number, what: string, command: string) =>
    total > 0
      ? `Removed ${count(total, what)}, which you may have cancelled since. Create new ones with \`${command}\`.`
      : []
  return [
    line(invitations, 'invitation', 'agent invite'),
    line(accessTokens, 'access token', 'agent access-token create NAME'),
  ].flat()
}

async function undo(directory: string, terminal: Terminal, isJson: boolean): Promise<void> {
  const { databases, replaced, ended } = await workOnState('undoUpgrade', { directory })
  if (isJson) return terminal.json({ state: directory, databases, replaced, ended })
  terminal.print(
    `Rolled ${printable(databases.join(', '))} back to before the upgrade; the newer versions were moved to ${replaced}.`,
    ...endedLines(ended),
  )
  terminal.note(
    ...FORGOTTEN,
    directory === SERVICE_STATE
      ? `Install the older agent, then start it: ${startService()}`
      : 'Start the older agent now.',
  )
}
