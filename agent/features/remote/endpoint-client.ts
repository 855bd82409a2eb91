/** The command line's side of the HTTPS endpoint. Nothing is sent before the certificate has been checked, by its pin or by the system's authorities. */
import { once } from 'node:events'
import { isIP } from 'node:net'
import { connect, type TLSSocket } from 'node:tls'
import { AgentError, reasonOf } from '../../base/error.ts'
import { ATTEMPT_MS_MAX } from '../../base/lookups.ts'
import { Client } from '../../tools/api/client.ts'
import type { EndpointChoice } from '../../tools/cli/destination.ts'
import type { Terminal } from '../../tools/cli/terminal.ts'
import { readText } from '../../tools/cli/text-input.ts'
import { trustSystemAuthorities } from '../../tools/http/system-authorities.ts'
import { pinOf } from './certificate.ts'
import { signedHeaders } from './signature.ts'

const CONNECT_MS_MAX = 15_000
const SECRET_BYTES_MAX = 1_024
const HTTPS_PORT = 443

/** @throws {AgentError} `usage` */
export async function endpointClient(choice: EndpointChoice, terminal: Terminal): Promise<Client> {
  const { accessToken, secretKeyFile, pin } = choice
  const url = URL.parse(choice.url)
  if (url?.protocol !== 'https:' || url.href !== `${url.origin}/`)
    throw new AgentError('usage', 'the endpoint’s URL must look like https://nas.example.org:7443')
  const secretKey =
    secretKeyFile === undefined ? choice.secretKey : (await readText(secretKeyFile, terminal, SECRET_BYTES_MAX)).trim()
  if (!accessToken || !secretKey || !/^\w+$/.test(accessToken))
    throw new AgentError('usage', `${url.origin} needs an access token and a secret key`, {
      next: 'Set AGENT_ACCESS_TOKEN and AGENT_SECRET_KEY. `agent access-token create NAME` on that machine prints them.',
    })
  return new Client({
    connect: () => connectTo(url, pin),
    headers: (request) => signedHeaders(url.host, request, { accessToken, secretKey }),
  })
}

async function connectTo(url: URL, pin: string | undefined): Promise<TLSSocket> {
  const host = url.hostname.replace(/^\[|\]$/g, '')
  const port = Number(url.port || HTTPS_PORT)
  if (pin === undefined) trustSystemAuthorities()
  const byName = isIP(host) === 0 && { servername: host, autoSelectFamilyAttemptTimeout: ATTEMPT_MS_MAX }
  const socket = connect({ host, port, rejectUnauthorized: false, ...byName })
  const late = setTimeout(() => socket.destroy(new Error('timed out')), CONNECT_MS_MAX)
  try {
    await once(socket, 'secureConnect')
  } catch (cause) {
    throw new AgentError('not-running', `no agent answers at ${url.origin}: ${reasonOf(cause)}`, {
      cause,
      next: 'Check the URL, and that `endpoint` is set in that agent’s configuration.',
    })
  } finally {
    clearTimeout(late)
  }
  const certificate = socket.getPeerX509Certificate()
  if (pin === undefined ? socket.authorized : certificate !== undefined && pinOf(certificate) === pin) return socket
  socket.destroy()
  const fault = pin === undefined ? `is not trusted (${String(socket.authorizationError)})` : 'does not match the pin'
  throw new AgentError('not-allowed', `the certificate of ${url.origin} ${fault}`, {
    next: 'Set AGENT_ENDPOINT_PIN to the pin that `agent access-token ls` shows on that machine. If it has `endpoint_cert` instead, add that certificate’s authority to this system.',
  })
}
