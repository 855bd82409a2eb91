/** Turns the flags of `agent run` into an app. */

import { AgentError, reasonOf } from '../../../base/error.ts'
import { encodingFault, splitLines } from '../../../base/user-text.ts'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import { readHeld } from '../../../linux/files/held-path.ts'
import { followLinks } from '../../../linux/files/store-links.ts'
import { readCount, readQuantity } from '../../../tools/cli/measures.ts'
import { parseDuration, parseSize } from '../../../tools/config/quantities.ts'
import type { AppDraft } from '../schemas.ts'

const PORT = { min: 1, max: 65_535 }
const STORE_PATH = /^\/nix\/store\/[^/]+$/
const STOP_SECONDS_MAX = 600
/** The two dialects of env files disagree about these, and a wrong guess would change a password. */
const DOUBTFUL_PARTS = [
  [/^\s*(["'])(?:.*\1\s*(?:#.*)?|(?:(?!\1).)*)$/s, 'quotes'],
  [/ #/, 'a comment'],
  [/^\s|\s$/, 'spaces at its start or end'],
] as const
/** Sooner than Docker's 30 s, since traffic follows the result. */
const HEALTH = { intervalMs: 10_000, timeoutMs: 10_000, retries: 3, startMs: 60_000 }

export type AppFlags = {
  image?: string
  envPath?: string[]
  entrypoint?: string
  env?: string[]
  envFile?: string
  user?: string
  dir?: string
  memory?: string
  cpu?: string
  disk?: string
  offer?: string[]
  publish?: string[]
  use?: string[]
  vpc?: string[]
  volume?: string[]
  health?: string
  restart?: string
  stopTimeout?: string
  gpu?: boolean
  device?: string[]
  privileged?: boolean
  interactive?: boolean
  tty?: boolean
}

/** `isServer` sets the default of --restart. @throws {AgentError} `usage` */
export function draftOf(flags: AppFlags, command: readonly string[], isServer: boolean): AppDraft {
  const {
    image,
    entrypoint,
    user,
    dir,
    memory,
    cpu,
    disk,
    health,
    stopTimeout,
    restart = isServer ? 'always' : 'no',
  } = flags
  if (restart !== 'always' && restart !== 'on-failure' && restart !== 'no')
    throw new AgentError('usage', `--restart must be always, on-failure or no, not ${JSON.stringify(restart)}`)
  const mounts = (flags.volume ?? []).map(mountIn)
  return {
    ...(image !== undefined && { image }),
    environments: (flags.envPath ?? []).map(environmentIn),
    ...(entrypoint !== undefined && { entrypoint: entrypoint === '' ? [] : [entrypoint] }),
    command: [...command],
    variables: Object.fromEntries([...assignmentsIn(flags.envFile), ...(flags.env ?? [])].map(variableIn)),
    ...(user !== undefined && { user }),
    ...(dir !== undefined && { directory: dir }),
    ...(memory !== undefined && { memoryBytes: sizeIn(memory, '--memory') }),
    ...(cpu !== undefined && { milliCpus: milliCpusIn(cpu) }),
    ...(disk !== undefined && { diskBytes: sizeIn(disk, '--disk') }),
    offers: (flags.offer ?? []).map(offerIn),
    publishes: (flags.publish ?? []).map(publishIn),
    uses: flags.use ?? [],
    vpcs: (flags.vpc ?? []).map((name) => ({ name })),
    volumes: mounts
      .filter(({ source }) => !source.startsWith('/'))
      .map(({ source, ...rest }) => ({ name: source, ...rest })),
    binds: mounts.filter(({ source }) => source.startsWith('/')),
    ...(health !== undefined && {
      health: {
        ...HEALTH,
        command: health === 'none' ? [] : [flags.image === undefined ? 'sh' : '/bin/sh', '-c', health],
      },
    }),
    ...(restart !== 'no' && { restart }),
    ...(stopTimeout !== undefined && { stopSeconds: stopSecondsIn(stopTimeout) }),
    ...(flags.gpu && { gpu: true }),
    devices: flags.device ?? [],
    ...(flags.interactive && { openInput: true }),
    ...(flags.tty && { terminal: true }),
    ...(flags.privileged && { privileged: true }),
  }
}

/** `512M`, `1.5g`, `2GiB`. As in Docker, all units are powers of 1,024. @throws {AgentError} `usage` */
function sizeIn(text: string, what: string): number {
  const bytes = readQuantity(text, what, (written) => parseSize(written, { isBinary: true }))
  if (bytes > 0) return bytes
  throw new AgentError('usage', `${what} must be more than 0; leave it out for no limit`)
}

/** A duration, or a number of seconds as in Docker. @throws {AgentError} `usage` */
function stopSecondsIn(text: string): number {
  const ms = readQuantity(text, '--stop-timeout', (written) => parseDuration(written.replace(/^\d+$/, '$&s')))
  if (ms <= STOP_SECONDS_MAX * 1_000) return Math.ceil(ms / 1_000)
  throw new AgentError('usage', `--stop-timeout must be at most ${STOP_SECONDS_MAX} seconds`)
}

/** The agent may be unable to follow the user's links. A store path need not exist here. */
function environmentIn(text: string): string {
  if (!/^[./]/.test(text) || STORE_PATH.test(text)) return text
  let real: string
  try {
    real = followLinks(text) ?? resolveLinks(text)
  } catch (cause) {
    if (cause instanceof AgentError && cause.code === 'not-allowed') throw cause
    throw new AgentError('usage', `cannot read --env-path: ${reasonOf(cause)}`, { cause })
  }
  if (STORE_PATH.test(real)) return real
  throw new AgentError('usage', `${text} is not a Nix store path, or a link to one`, {
    next: `If it is a Nix file or a flake, run \`agent build ${text}\` first.`,
  })
}

function milliCpusIn(text: string): number {
  const milliCpus = /^(\d*\.)?\d+$/.test(text) ? Math.round(Number(text) * 1_000) : 0
  if (milliCpus >= 10) return milliCpus
  throw new AgentError('usage', `--cpu must be a number of cores like 0.5 or 2, not ${JSON.stringify(text)}`)
}

function offerIn(text: string): NonNullable<AppDraft['offers']>[number] {
  const at = text.indexOf('=')
  return { ...(at >= 0 && { service: text.slice(0, at) }), ...portsIn(text.slice(at + 1), '--offer') }
}

function publishIn(text: string): NonNullable<AppDraft['publishes']>[number] {
  const [, address, ports = text] = /^(\d+(?:\.\d+){3}):(.*)$/.exec(text) ?? []
  const place = address === '127.0.0.1' ? { loopback: true as const } : address && address !== '0.0.0.0' && { address }
  return { ...portsIn(ports, '--publish'), ...place }
}

function portsIn(text: string, flag: string): { port: number; target: number; proto: 'tcp' | 'udp' } {
  const [, port, target = port, proto] = /^(\d+)(?::(\d+))?(?:\/(tcp|udp))?$/.exec(text) ?? []
  if (port === undefined || target === undefined)
    throw new AgentError('usage', `${flag} must be like 8080, 80:8080 or 53/udp, not ${JSON.stringify(text)}`)
  const read = (digits: string) => readCount(digits, `the port of ${flag}`, PORT)
  return { port: read(port), target: read(target), proto: proto === 'udp' ? 'udp' : 'tcp' }
}

/** A volume without a path is mounted at /NAME. */
function mountIn(text: string): { source: string; path: string; readOnly?: true } {
  const [source = '', path = source.startsWith('/') ? source : `/${source}`, mode = 'rw', ...more] = text.split(':')
  if (source.startsWith('.'))
    throw new AgentError(
      'usage',
      `--volume cannot use ${source}: the app may run on another machine, and as another user`,
      {
        next: `Use a named volume, as in \`--volume data:${path.startsWith('/.') ? '/data' : path}\`, or an absolute path on the machine that runs it.`,
      },
    )
  if (!path.startsWith('/') || !['ro', 'rw'].includes(mode) || more.length > 0)
    throw new AgentError(
      'usage',
      `--volume must be like data:/var/lib/app or data:/srv:ro, not ${JSON.stringify(text)}`,
    )
  return { source, path, ...(mode === 'ro' && { readOnly: true }) }
}

/** A name alone takes its value from this shell, which keeps a secret out of the process list. */
export function variableIn(text: string): [string, string] {
  const at = text.indexOf('=')
  if (at >= 0) return [text.slice(0, at), text.slice(at + 1)]
  const value = process.env[text]
  if (value !== undefined) return [text, value]
  throw new AgentError('usage', `the variable ${text} has no value`, {
    next: `Write ${text}=VALUE, or export it first.`,
  })
}

/** The `NAME=VALUE` and `NAME` lines of an env file. @throws {AgentError} `usage` */
function assignmentsIn(file: string | undefined): string[] {
  let text: string
  try {
    text = file === undefined ? '' : readHeld(file)
  } catch (cause) {
    throw new AgentError('usage', `cannot read --env-file: ${reasonOf(cause)}`, { cause })
  }
  return splitLines(text).flatMap((line, at) => {
    if (/^\s*(?:#|$)/.test(line)) return []
    const place = `${file}, line ${at + 1}`
    const [, name, value] = /^\s*(?:export\s+)?([^\s=]+)(?:=(.*)|\s*)$/s.exec(line) ?? []
    const fault =
      encodingFault(line) ?? (name === undefined ? 'must be NAME=VALUE, with no space around the =' : undefined)
    if (fault !== undefined) throw new AgentError('usage', `${place} ${fault}`)
    const [, part] = DOUBTFUL_PARTS.find(([pattern]) => pattern.test(value ?? '')) ?? []
    if (part === undefined) return value === undefined ? `${name}` : `${name}=${value}`
    throw new AgentError(
      'usage',
      `${place}: the value of ${name} has ${part}, which \`docker run\` would keep and a compose file would drop`,
      {
        next: `Write the value alone after the =. For a value that does contain ${part}, use --env.`,
      },
    )
  })
}
