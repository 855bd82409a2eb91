/** The WireGuard device: the kernel's, or wireguard-go's where the kernel has none. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { rm, writeFile } from 'node:fs/promises'
import { isIPv4 } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { VPN_PORT } from '../../../../protocols/vpn/addresses.ts'
import { AgentError } from '../../../base/error.ts'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { MARK } from './names.ts'
import { attempt, deleteLink, listed, run, withSignal } from './programs.ts'
import { type Endpoints, type NetStatus, type PeerStatus, placeText, type Wanted } from './wanted.ts'

/** For wireguard-go to open its control socket. */
const READY = { everyMs: 20, triesMax: 1_000 }
/** `wg` deletes a control socket that does not listen yet, and wireguard-go then exits. */
const STARTS_MAX = 3
/** Keeps a command line far below the kernel's limit. */
const ENDPOINTS_PER_COMMAND = 500

export async function engine(): Promise<NetStatus['engine']> {
  const [link] = await listed<{ linkinfo?: { info_kind?: string } }>('-details', 'link', 'show', 'dev', VPN_DEVICE)
  return link && (link.linkinfo?.info_kind === 'wireguard' ? 'kernel' : 'wireguard-go')
}

export async function createDevice(): Promise<void> {
  if ((await attempt('ip', ['link', 'add', VPN_DEVICE, 'type', 'wireguard'])).complaint === undefined) return
  // If this were interrupted, the device could appear after the VPN has been removed.
  for (let starts = 0; starts < STARTS_MAX; starts++) if (await withSignal(undefined, startUserspace)) return
  throw new AgentError('failed', 'this kernel has no WireGuard, and wireguard-go could not start', {
    next: '`sudo timeout 3 wireguard-go -f test0` may show why. It needs /dev/net/tun, which a container may lack.',
  })
}

/** Resolves with whether it answers. */
async function startUserspace(): Promise<boolean> {
  const env = { PATH: process.env.PATH, LOG_LEVEL: 'silent' }
  // Sharing stderr would make the helper's own writes block, and the agent can make wireguard-go fill it.
  const child = spawn('wireguard-go', ['-f', VPN_DEVICE], { env, cwd: '/', stdio: 'ignore', detached: true })
  child.unref()
  await once(child, 'spawn').catch((cause: unknown) => {
    const next = 'Install the package wireguard-go, or a kernel that has WireGuard.'
    throw new AgentError('not-found', 'this kernel has no WireGuard', { cause, next })
  })
  for (let tries = 0; tries < READY.triesMax && child.exitCode === null; tries++) {
    if ((await attempt('wg', ['show', VPN_DEVICE, 'listen-port'])).complaint === undefined) return true
    await delay(READY.everyMs)
  }
  child.kill('SIGKILL')
  return false
}

/** wireguard-go exits when its device goes. */
export async function deleteDevice(): Promise<void> {
  await deleteLink(VPN_DEVICE)
}

/** Only the peers for which `isNew` holds get an endpoint. */
export function configurationOf({ privateKey, peers }: Wanted, isNew = (_key: string) => false): string {
  const sections = peers.map(({ key, addresses, routes, vpcs = [], meshPort }) => {
    const endpoint = meshPort !== undefined && isNew(key) ? `Endpoint = 127.0.0.1:${meshPort}\n` : ''
    const allowed = [
      ...addresses.map((address) => `${address}/${isIPv4(address) ? 32 : 128}`),
      ...vpcs.map((first) => `${first}/112`),
      ...routes.map((to) => (to === 'exit' ? '0.0.0.0/0' : to)),
    ]
    return `[Peer]\nPublicKey = ${key}\n${endpoint}${allowed.map((one) => `AllowedIPs = ${one}\n`).join('')}`
  })
  return [`[Interface]\nPrivateKey = ${privateKey}\nListenPort = ${VPN_PORT}\nFwMark = ${MARK}\n`, ...sections].join('')
}

/** Keeps the sessions and endpoints of the peers that stay. `scratch` is a path that only the helper can read. */
export async function configure(configuration: string, scratch: string): Promise<void> {
  await writeFile(scratch, configuration, { mode: 0o600 })
  try {
    await run('wg', ['syncconf', VPN_DEVICE, scratch])
  } finally {
    await rm(scratch, { force: true })
  }
}

export async function setEndpoints(endpoints: Endpoints): Promise<void> {
  for (let at = 0; at < endpoints.length; at += ENDPOINTS_PER_COMMAND) {
    const words = endpoints
      .slice(at, at + ENDPOINTS_PER_COMMAND)
      .flatMap(({ key, place }) => ['peer', key, 'endpoint', placeText(place)])
    await run('wg', ['set', VPN_DEVICE, ...words])
  }
}

/** Undefined if there is no device. The format is described in wg(8). */
export async function peerStatus(): Promise<PeerStatus[] | undefined> {
  const { output, complaint } = await attempt('wg', ['show', VPN_DEVICE, 'dump'])
  if (complaint !== undefined) return undefined
  const [, ...lines] = output.trim().split('\n')
  return lines.map((line) => {
    const [key = '', , endpoint = '', , handshake, received, sent] = line.split('\t')
    const [, address, port] = /^\[?(.+?)\]?:(\d+)$/.exec(endpoint) ?? []
    return {
      key,
      endpoint: address === undefined ? undefined : { address, port: Number(port) },
      handshakeMs: Number(handshake) * 1_000,
      receivedBytes: Number(received),
      sentBytes: Number(sent),
    }
  })
}
