/** A guest's configuration, in the format of wg-quick and the WireGuard apps. The command builds it, because wg-quick runs lines such as PreUp as root. */
import { matching, validated } from '../../tools/cli/reply-form.ts'

const KEY_PATTERN = /^[A-Za-z0-9+/]{43}=$/
const SUBNET_PATTERN = /^[\da-f:.]{2,45}\/\d{1,3}$/
/** A host, with or without a port. */
export const ENDPOINT_PATTERN = /^([\w.-]{1,253}|\[[\da-f:]{2,45}\])(:\d{1,5})?$/i

type Values = Record<'privateKey' | 'publicKey' | 'endpoint', string> & Record<'addresses' | 'allowedIps', string[]>

/** @throws {AgentError} `failed` if a value is malformed */
export function guestConf({ privateKey, addresses, publicKey, endpoint, allowedIps }: Values): string {
  const subnets = (all: string[]) => Array.from(all, (one) => matching(one, SUBNET_PATTERN)).join(', ')
  return validated('vpn/guests', () =>
    [
      '[Interface]',
      `PrivateKey = ${matching(privateKey, KEY_PATTERN)}`,
      `Address = ${subnets(addresses)}`,
      '',
      '[Peer]',
      `PublicKey = ${matching(publicKey, KEY_PATTERN)}`,
      `Endpoint = ${matching(endpoint, ENDPOINT_PATTERN)}`,
      `AllowedIPs = ${subnets(allowedIps)}`,
      'PersistentKeepalive = 25',
      '',
    ].join('\n'),
  )
}
