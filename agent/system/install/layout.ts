/**
 * The paths of an installation and the contents of its small files. It uses /usr/local and /etc, which belong to the administrator, and avoids
 * directories owned by packages.
 */

import { YOUNG_HEAP_FLAG } from '../../linux/memory.ts'
import { SERVICE_CONFIG, UNIT_FILE } from '../../tools/config/paths.ts'
import type { Keys } from '../../tools/config/values.ts'
import { portsGenerator, socketUnits } from '../systemd/socket-unit.ts'
import { NO_DEBUGGER_FLAG, SERVICE_NAME, serviceUnit, sysusersConf } from '../systemd/unit.ts'
import type { Wanted } from './change.ts'
import { commentedConfig } from './commented-config.ts'
import { MAIN, NODE, type Program } from './program.ts'

export const UNIT = `${SERVICE_NAME}.service`
export const SOCKET_UNIT = `${SERVICE_NAME}.socket`
export const SYSUSERS = `${SERVICE_NAME}.conf`
/** Only the first release created the second directory. */
export const STATE_DIRECTORIES = [`/var/lib/${SERVICE_NAME}`, `/var/cache/${SERVICE_NAME}`]
export const PROGRAMS = `/usr/local/lib/${SERVICE_NAME}`
/** A symlink to the active version. */
const CURRENT = `${PROGRAMS}/current`
export const LAUNCHER = '/usr/local/bin/agent'
const UNITS = '/etc/systemd/system'
const SOCKET_FILE = `${UNITS}/${SOCKET_UNIT}`
export const SOCKET_FILES = Object.keys(socketUnits()).map((name) => `${UNITS}/${name}`)
export const GENERATOR = `/etc/systemd/system-generators/${SERVICE_NAME}`
const COMPLETIONS = {
  bash: '/usr/local/share/bash-completion/completions/agent',
  zsh: '/usr/local/share/zsh/site-functions/_agent',
  fish: '/usr/local/share/fish/vendor_completions.d/agent.fish',
} as const

export type Shell = keyof typeof COMPLETIONS
const SHELLS = Object.keys(COMPLETIONS) as Shell[]

type Given = { keys: Keys; program: Program; systemdVersion: number; completion: (shell: Shell) => string }

/** The agent's own files in installation order. Those that let systemd start it come last. */
export function agentFiles({ keys, program, systemdVersion, completion }: Given): Wanted[] {
  const node = `${CURRENT}/${NODE}`
  const bundle = `${CURRENT}/${MAIN}`
  const unit = serviceUnit({ keys, program: [node, NO_DEBUGGER_FLAG, YOUNG_HEAP_FLAG, bundle], systemdVersion })
  const part = 'agent'
  return [
    { kind: 'tree', part, path: `${PROGRAMS}/${program.id}`, program },
    { kind: 'link', part, path: CURRENT, target: program.id },
    { kind: 'file', part, path: LAUNCHER, text: launcher(node, bundle), mode: 0o755 },
    ...SHELLS.map((shell): Wanted => {
      return { kind: 'file', part, path: COMPLETIONS[shell], text: `${completion(shell)}\n`, mode: 0o644 }
    }),
    { kind: 'file', part, path: SERVICE_CONFIG, text: commentedConfig(keys), mode: 0o644, isYours: true },
    { kind: 'file', part, path: `/etc/sysusers.d/${SYSUSERS}`, text: sysusersConf(), mode: 0o644 },
    { kind: 'file', part, path: GENERATOR, text: portsGenerator(), mode: 0o755 },
    ...Object.entries(socketUnits()).map(([name, text]): Wanted => {
      return { kind: 'file', part, path: `${UNITS}/${name}`, text, mode: 0o644 }
    }),
    { kind: 'file', part, path: UNIT_FILE, text: unit, mode: 0o644 },
    // The links that `systemctl enable` creates. This also works without a running systemd.
    { kind: 'link', part, path: `/etc/systemd/system/sockets.target.wants/${SOCKET_UNIT}`, target: SOCKET_FILE },
    { kind: 'link', part, path: `/etc/systemd/system/multi-user.target.wants/${UNIT}`, target: UNIT_FILE },
  ]
}

function launcher(node: string, bundle: string): string {
  return `#!/bin/sh
exec ${node} ${NO_DEBUGGER_FLAG} ${bundle} "$@"
`
}
