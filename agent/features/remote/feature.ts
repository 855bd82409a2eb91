/** This node's API for other machines: for members through their networks, and for programs with an access token over HTTPS. */

import { hostname } from 'node:os'
import type { Duplex } from 'node:stream'
import type { Context } from '../../engine/context.ts'
import type { Host } from '../../engine/mesh/host.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { diskError } from '../../engine/state/disk.ts'
import type { Part } from '../../feature.ts'
import type { TakenPorts } from '../../linux/sockets/taken-ports.ts'
import { type Guard, RemoteServer } from '../../tools/api/remote-server.ts'
import type { DaemonConfig } from '../../tools/config/common-keys.ts'
import type { NixConfig } from '../nix/keys.ts'
import { remoteRoutes } from './api.ts'
import { carry, findTarget } from './carrier.ts'
import type { Certificate, Endpoint } from './endpoint.ts'
import { type RemoteConfig, showAddress } from './keys.ts'
import { MemberAccess } from './member-access.ts'
import { memberStatus } from './member-status.ts'
import { Tokens } from './tokens.ts'

const KEY_FILE = 'endpoint.key'
const ANY_HOST = ['0.0.0.0', '::']

type Deps = {
  host: Host
  admission: AdmissionControl
  networks: RunningNetworks
  taken: TakenPorts
  parts: readonly Part[]
}
type Https = { endpoint: Endpoint; url: string; certificate: Certificate; load(config: RemoteConfig): Certificate }

type Config = RemoteConfig & DaemonConfig & Pick<NixConfig, 'trustedNetworks'>

export function startRemote(context: Context<Config>, { host, admission, networks, taken, parts }: Deps): Part<Config> {
  const { config, db, log } = context
  const { audit } = admission
  const tokens = new Tokens(db)
  let { memberApi, trustedNetworks } = config
  /** Only while the parts are open. */
  let server: Promise<RemoteServer> | undefined
  let openServer: (() => Promise<RemoteServer>) | undefined
  let https: Https | undefined

  // Started on first use, since most nodes are never asked.
  const serve = (connection: Duplex, guard: Guard) => {
    server ??= openServer?.()
    if (server === undefined) connection.destroy()
    else server.then((started) => started.serve(connection, guard)).catch(() => connection.destroy())
  }
  const isTrusted = (id: string) => networks.wasFirst(id) || trustedNetworks.includes(id)
  const members = context.stack.use(new MemberAccess({ admission, ceiling: () => memberApi, isTrusted, serve }))
  const endpointView = () => (https === undefined ? null : { url: https.url, pin: https.certificate.pin })

  return {
    routes: remoteRoutes({
      find: (member) => findTarget(networks, member),
      carry: (call) => carry(networks, call),
      status: (target, signal) => memberStatus(networks, target, signal),
      tokens: () => ({ tokens: tokens.list(), endpoint: endpointView() }),
      createToken(request) {
        const token = tokens.create(request)
        audit.append({ event: 'token.created', name: token.name, why: token.may })
        return { ...token, endpoint: endpointView() }
      },
      removeToken(name) {
        const token = tokens.remove(name, ({ accessToken }) => https?.endpoint.cut(accessToken))
        audit.append({ event: 'token.removed', name: token.name })
        return token
      },
    }),
    ports: () => [config.endpoint?.port, https?.endpoint.port],
    async join(network, stack) {
      if (network instanceof ClosedNetwork) await members.join(network, stack)
    },
    async open(stack) {
      const routes = parts.flatMap((one) => one.routes ?? [])
      openServer = () => RemoteServer.start({ routes, log, explain: (error) => diskError(error, config.state) })
      stack.defer(async () => {
        await using _stopping = await server
        openServer = undefined
        server = undefined
      })
      https = await startHttps(context, { server: { serve }, tokens, audit, host, log }, taken, stack)
    },
    validate: (next) => void https?.load(next),
    configure(next) {
      memberApi = next.memberApi
      trustedNetworks = next.trustedNetworks
      members.recheck()
      if (https === undefined) return
      https.certificate = https.load(next)
      https.endpoint.present(https.certificate)
    },
  }
}

/** Undefined if the endpoint is off, in which case TLS is not even loaded, or its port is taken. */
async function startHttps(
  { config, state, log }: Context<RemoteConfig>,
  deps: Parameters<typeof Endpoint.start>[2],
  taken: TakenPorts,
  stack: AsyncDisposableStack,
): Promise<Https | undefined> {
  if (config.endpoint === undefined) return undefined
  const { Endpoint, loadCertificate } = await import('./endpoint.ts')
  const load = ({ endpointCert }: RemoteConfig) => loadCertificate(endpointCert, state.file(KEY_FILE))
  const certificate = load(config)
  const { host, port } = config.endpoint
  const endpoint = stack.use(
    await taken.unlessTaken('endpoint', port, Endpoint.start(config.endpoint, certificate, deps)),
  )
  if (endpoint === undefined) return undefined
  const url = `https://${showAddress({ host: ANY_HOST.includes(host) ? hostname() : host, port: endpoint.port })}`
  log.info({ url, pin: certificate.pin }, 'endpoint.listening')
  return { endpoint, url, certificate, load }
}
