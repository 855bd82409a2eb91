/** The checks that need no running agent: configuration, state directory, ports, and why the agent does not respond. */

import { existsSync, lstatSync, readdirSync, statSync } from 'node:fs'
import { createServer } from 'node:net'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { MeshConfig } from '../../../engine/mesh/keys.ts'
import { holderOf } from '../../../linux/sockets/bound-sockets.ts'
import { skipsBindChecks } from '../../../linux/sockets/exclusive-ports.ts'
import { workOnState } from '../../../system/helpers/state/state-work.ts'
import { isHeld } from '../../../system/install/ports.ts'
import { SOCKET_UNITS } from '../../../system/systemd/socket-unit.ts'
import type { Check } from '../../../tools/api/schemas.ts'
import type { DaemonConfig } from '../../../tools/config/common-keys.ts'
import type { LoadConfig, LoadedConfig } from '../../../tools/config/config.ts'
import { filesEnvironment, SERVICE_CONFIG } from '../../../tools/config/paths.ts'
import { seemsToHaveToken } from '../../../tools/config/url-token.ts'
import type { NixConfig } from '../../nix/keys.ts'
import type { OciConfig } from '../../oci/keys.ts'
import type { NamesConfig } from '../../services/names/keys.ts'
import { thisMachine } from './machine.ts'

/** The keys that are checked. */
export type Config = DaemonConfig & MeshConfig & NamesConfig & NixConfig & OciConfig

export function checkConfig(loadConfig: LoadConfig<Config>): { checks: Check[]; config?: LoadedConfig<Config> } {
  const name = 'configuration'
  try {
    const config = loadConfig({ env: filesEnvironment(process.env) })
    const message = config.file ? `${config.file} is valid` : 'no file; using the defaults'
    return { checks: [{ id: name, name, state: 'ok', message }, ...checkTokens(config)], config }
  } catch (error) {
    if (!(error instanceof AgentError)) throw error
    const { message, next = 'Correct it, then check the result with `agent config show`.' } = error
    return { checks: [{ id: 'config.invalid', name, state: 'failed', message, next }] }
  }
}

/** The configuration refuses passwords and queries in URLs, but some servers take a token in the path. */
function checkTokens({ file, values: { upstreams, registries } }: LoadedConfig<Config>): Check[] {
  const url = [...upstreams, ...registries].find(seemsToHaveToken)
  if (!file || url === undefined || (statSync(file).mode & 0o004) === 0) return []
  const message = `the URL for ${new URL(url).host} seems to contain a token, and every user can read ${file}`
  const next =
    file === SERVICE_CONFIG
      ? `Logins belong in /etc/credstore/undernet.netrc (Nix caches) or undernet.registry-auth. If the token must be in the URL, run \`sudo chgrp undernet ${file} && sudo chmod 640 ${file}\`.`
      : `Logins belong in the files that netrc_file and registry_auth name. If the token must be in the URL, run \`chmod 600 ${file}\`.`
  return [{ id: 'config.token', name: 'configuration', state: 'warning', message, next }]
}

export async function checkKernel(isFlawed = skipsBindChecks): Promise<Check[]> {
  if (!(await isFlawed())) return []
  const message = 'this kernel lets any local user bind a port that is in use, and so intercept the agent’s clients'
  const next = 'If this machine has users that you do not trust, update the kernel and reboot.'
  return [{ id: 'kernel.ports-shared', name: 'kernel', state: 'optional', message, next }]
}

/** systemd keeps the settings of the service's ports in /run, and writes them again at each reload: see socket-unit.ts. */
export function checkRunDirectory(run = '/run'): Check[] {
  if (!existsSync(`${run}/systemd/generator/undernet.socket.d`)) return []
  const { dev } = statSync(run)
  const open = readdirSync(run, { withFileTypes: true }).flatMap((entry) => {
    const path = `${run}/${entry.name}`
    const stats = entry.isDirectory() ? lstatSync(path, { throwIfNoEntry: false }) : undefined
    return stats?.dev === dev && (stats.mode & 0o002) !== 0 ? path : []
  })
  if (open.length === 0) return []
  const message = `any local user can fill ${run} through ${open.join(' and ')}, and systemd may then release the agent’s ports`
  const next = `If this machine has users that you do not trust, add this to /etc/fstab and reboot: ${open.map((path) => `\`tmpfs ${path} tmpfs mode=1777,size=5m,nosuid,nodev,X-mount.mkdir 0 0\``).join(', ')}.`
  return [{ id: 'run.fillable', name: 'ports', state: 'optional', message, next }]
}

/** Why an agent did not answer. */
export function checkSilence(error: AgentError): Check {
  const { code, message, next = 'See its log: sudo journalctl -u undernet.' } = error
  const id = code === 'not-running' ? 'agent.down' : code === 'not-allowed' ? 'agent.not-allowed' : 'agent.silent'
  return { id, name: 'agent', state: code === 'not-running' ? 'warning' : 'failed', message, next }
}

/** Only for a directory that no running agent uses. */
export async function checkState(directory: string): Promise<Check[]> {
  try {
    return await workOnState('examine', { directory })
  } catch (error) {
    if (!(error instanceof AgentError)) throw error
    const id = error.code === 'not-allowed' ? 'state.open' : 'state.check-failed'
    return [{ id, name: 'state', state: 'failed', message: error.message, next: error.next ?? '' }]
  }
}

/** Checks that a stopped agent could bind its ports. */
export async function checkPorts({ listen, http, proxy, dns }: Config, machine = thisMachine): Promise<Check[]> {
  const checks: Check[] = []
  const units = (await machine.run('systemctl', ['show', '--property=ActiveState,Listen', SOCKET_UNITS])) ?? ''
  for (const address of listen) {
    const [, , host = '', , port = '0'] = address.split('/')
    checks.push(await checkPort(address, host, Number(port), '--listen'))
  }
  for (const [what, place] of Object.entries({ http, proxy, dns })) {
    if (place === undefined) continue
    const address = `${place.host}:${place.port}`
    if (isHeld(place, units))
      checks.push({
        id: 'port',
        name: 'port',
        state: 'ok',
        message: `${what} ${address}: systemd holds it for the agent`,
      })
    else checks.push(await checkPort(`${what} ${address}`, place.host, place.port, `--${what}`))
  }
  return checks
}

function checkPort(what: string, host: string, port: number, flag: string): Promise<Check> {
  const name = 'port'
  return new Promise((resolve) => {
    const server = createServer()
    server.once('error', (error: NodeJS.ErrnoException) => {
      if (error.code === 'EADDRINUSE') {
        const next = `Find it with \`sudo ss -ltnp 'sport = :${port}'\`, or give the agent another address with ${flag}.`
        resolve({
          id: 'port.taken',
          name,
          state: 'failed',
          message: `${what}: ${holderOf('tcp', { host, port })} is already listening there`,
          next,
        })
      } else if (error.code === 'EAFNOSUPPORT' || error.code === 'EADDRNOTAVAIL') {
        const next = `This machine has no such address: choose another with ${flag}.`
        resolve({ id: 'port.no-address', name, state: 'warning', message: `${what}: ${reasonOf(error)}`, next })
      } else {
        const id = error.code === 'EACCES' ? 'port.not-allowed' : 'port.unusable'
        resolve({
          id,
          name,
          state: 'failed',
          message: `${what}: ${reasonOf(error)}`,
          next: `Choose another with ${flag}.`,
        })
      }
    })
    server.listen({ host, port, ipv6Only: true }, () => {
      server.close(() => resolve({ id: name, name, state: 'ok', message: `${what} is free` }))
    })
  })
}
