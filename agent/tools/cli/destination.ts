/** Which agent a command talks to: the local one, a member's (--on), or one behind an HTTPS endpoint. */
import { type Command, Option } from 'commander'
import { AgentError } from '../../base/error.ts'
import type { Environment } from '../config/paths.ts'

/** By the names that commander gives their values. Only --on is listed in each command's help; `agent access-token --help` has the others. */
const FLAGS = {
  on: '--on',
  endpointUrl: '--endpoint-url',
  accessToken: '--access-token',
  secretKeyFile: '--secret-key-file',
  endpointPin: '--endpoint-pin',
} as const

export type DestinationFlags = { -readonly [Name in keyof typeof FLAGS]?: string }
type Optional = 'accessToken' | 'secretKey' | 'secretKeyFile' | 'pin'
export type EndpointChoice = { url: string } & Record<Optional, string | undefined>
/** `because` is the flag or variable that chose it. */
export type Destination = { because: string } & ({ member: string } | { endpoint: EndpointChoice })

/** A command that only works locally accepts the flags too, so that it can explain why it refuses them. */
export function addDestinationFlags(command: Command, worksRemotely: boolean): void {
  for (const flag of Object.values(FLAGS)) {
    const isListed = flag === FLAGS.on && worksRemotely
    const option = new Option(`${flag} <${flag === FLAGS.on ? 'member' : 'value'}>`, 'run this on another member')
    command.addOption(option.hideHelp(!isListed))
  }
}

/** Splits off the flags that come before the command's name. @throws {AgentError} `usage` */
export function leadingFlags(typed: readonly string[]): { flags: DestinationFlags; words: string[] } {
  const flags: DestinationFlags = {}
  const words = [...typed]
  for (;;) {
    const [flag, joined] = (words[0] ?? '').split(/=(.*)/)
    const name = (Object.keys(FLAGS) as (keyof typeof FLAGS)[]).find((one) => FLAGS[one] === flag)
    if (name === undefined) return { flags, words }
    words.shift()
    const value = joined ?? words.shift()
    if (value === undefined) throw new AgentError('usage', `${flag} needs a value`)
    flags[name] = value
  }
}

/** A command's own options, which it may pass on in a request. */
export function withoutDestination(options: object): object {
  return Object.fromEntries(Object.entries(options).filter(([name]) => !Object.hasOwn(FLAGS, name)))
}

/** Undefined for the local agent. --on and --socket override the variables. @throws {AgentError} `usage` */
export function destinationOf(
  flags: DestinationFlags,
  socket: string | undefined,
  env: Environment,
): Destination | undefined {
  const { on, endpointUrl, accessToken, secretKeyFile, endpointPin } = flags
  const isLocal = on !== undefined || socket !== undefined
  const url = endpointUrl ?? (isLocal ? undefined : env.AGENT_ENDPOINT_URL || undefined)
  if (isLocal && url !== undefined)
    throw new AgentError('usage', '--endpoint-url cannot be combined with --on or --socket')
  if (url === undefined) {
    if ((accessToken ?? secretKeyFile ?? endpointPin) !== undefined)
      throw new AgentError('usage', 'an access token, secret key or pin needs --endpoint-url')
    return on === undefined ? undefined : { because: FLAGS.on, member: on }
  }
  const endpoint = {
    url,
    accessToken: accessToken ?? env.AGENT_ACCESS_TOKEN,
    secretKey: env.AGENT_SECRET_KEY,
    secretKeyFile,
    pin: endpointPin ?? (env.AGENT_ENDPOINT_PIN || undefined),
  }
  return { because: endpointUrl === undefined ? 'AGENT_ENDPOINT_URL' : FLAGS.endpointUrl, endpoint }
}

export function localOnly(command: string, { because }: Destination): AgentError {
  return new AgentError('usage', `\`${command}\` only works on the machine where you run it, not with ${because}`, {
    next: `Run it without ${because}, on the machine that it is meant for.`,
  })
}
