/** `agent doctor`: diagnoses problems, whether or not the agent is running. */

import { AgentError, reasonOf } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { checkMountPoints } from '../../../system/install/mount-points.ts'
import { checkInstallation } from '../../../system/install/outdated.ts'
import { partsOf, type Setup } from '../../../system/install/parts.ts'
import { Root } from '../../../system/install/root.ts'
import type { Check } from '../../../tools/api/schemas.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { count } from '../../../tools/cli/measures.ts'
import { validated } from '../../../tools/cli/reply-form.ts'
import { columnWidth, wrap } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type { DoctorResult } from '../schemas.ts'
import {
  type Config,
  checkConfig,
  checkKernel,
  checkPorts,
  checkRunDirectory,
  checkSilence,
  checkState,
} from './checks.ts'
import { type Machine, thisMachine } from './machine.ts'
import {
  checkAddresses,
  checkClock,
  checkDns,
  checkEngines,
  checkExposure,
  checkGlobalDns,
  checkNix,
} from './programs.ts'

/** Hundreds of findings. */
const REPLY_LENGTH_MAX = 256 * 1024
/** The agent chooses names and texts, also those of its errors. */
const SHOWN = { nameWidthMax: 32, roomMin: 20, textLengthMax: 8 * 1024 }
const MARKS = { ok: ['green', '✓'], optional: ['dim', '-'], warning: ['yellow', '!'], failed: ['red', '✗'] } as const

export function addDoctor(line: CommandLine, setup: Setup<Config>): void {
  const command = line.command({
    usage: 'doctor',
    summary: 'diagnose problems and suggest fixes',
    details:
      'Also works without a running agent. A dash marks something optional that is not set up. Exits with status 1 if something is broken. Each finding has a stable id, available to scripts with --json.',
    examples: [
      ['doctor', 'configuration, state, ports, peers, networks, Nix, container engines, DNS, the clock'],
      ['doctor --json | jq -r \'.checks[] | select(.state != "ok") | .id\'', 'for scripts'],
    ],
  })
  line.asks(command, async (session) => {
    const { client, terminal, isJson } = session
    const checks = client.isRemote ? await reportedChecks(client) : await allChecks(session, setup)
    if (isJson) terminal.json({ checks })
    else for (const text of doctorScreen(checks, terminal)) terminal.print(text)
    if (checks.some(({ state }) => state === 'failed')) line.endWith(1)
  })
}

/** Also used by `agent bugreport`. Unsafe mount points come last, so that a compromised agent cannot push them off the screen. */
export async function allChecks(
  { client }: Pick<Session, 'client'>,
  setup: Setup<Config>,
  machine = thisMachine,
): Promise<Check[]> {
  return [...(await ordinaryChecks(client, setup, machine)), ...checkMountPoints()]
}

async function ordinaryChecks(client: Session['client'], setup: Setup<Config>, machine: Machine): Promise<Check[]> {
  const running = await reportedChecks(client).catch((error: unknown) => {
    if (error instanceof AgentError) return error
    throw error
  })
  const { checks, config } = checkConfig(setup.loadConfig)
  checks.push(...checkInstallation(partsOf(setup), new Root(), (path) => machine.read(path)), ...checkRunDirectory())
  checks.push(...(await checkAddresses(new Root(), machine)), ...checkGlobalDns(machine), ...(await checkKernel()))
  checks.push(...(await checkExposure(new Root(), machine)))
  const isNew = ({ id }: Check) => !checks.some((one) => one.id === id)
  if (running instanceof AgentError) {
    checks.push(checkSilence(running))
    if (config !== undefined && running.code === 'not-running')
      checks.push(...(await checkState(config.values.state)), ...(await checkPorts(config.values, machine)))
    return [...checks, ...(await orInvalid(checkNix(client, machine))), ...(await checkClock(machine))]
  }
  // Both this command and the agent check the configuration; report an error once.
  const reported = running.filter(isNew)
  const agent: Check = { id: 'agent', name: 'agent', state: 'ok', message: 'running and responding' }
  const beside = [checkNix(client, machine, running), checkEngines(client, machine), checkDns(client, machine)]
  const others = (await Promise.all([...beside.map(orInvalid), checkClock(machine)])).flat()
  return [...checks, agent, ...reported, ...others.filter(isNew)]
}

/** A compromised agent must not hide this command's own findings by making it fail. */
async function reportedChecks(client: Session['client']): Promise<Check[]> {
  const reply = await client.get<DoctorResult>('doctor')
  return validated('doctor', () => {
    if (JSON.stringify(reply).length > REPLY_LENGTH_MAX) throw new Error('it is too long')
    const isValid = ({ id, name, state, message, next = '' }: Check) =>
      [id, name, state, message, next].every((one) => typeof one === 'string') && Object.hasOwn(MARKS, state)
    if (!reply.checks.every(isValid)) throw new Error('a check is malformed')
    return reply.checks.map(({ id, name, state, message, next }) => ({
      id,
      name,
      state,
      message,
      ...(next && { next }),
    }))
  })
}

/** For checks that depend on further replies. */
async function orInvalid(checking: Promise<Check[]>): Promise<Check[]> {
  return await checking.catch((error: unknown) => [
    checkSilence(new AgentError('failed', `a check could not be completed: ${reasonOf(error)}`)),
  ])
}

export function doctorScreen(
  checks: readonly Check[],
  terminal: Pick<Terminal, 'style'> & { columns?: number | undefined },
): string[] {
  const width = Math.min(SHOWN.nameWidthMax, columnWidth(checks.map(({ name }) => name)))
  const lines = checks.flatMap(({ name, state, message, next }) => {
    const [style, mark] = MARKS[state]
    const said = state === 'ok' || !next ? [message] : [message, next]
    const room = (terminal.columns ?? Number.POSITIVE_INFINITY) - width - 4
    return said
      .flatMap((text) => wrap(printable(text.slice(0, SHOWN.textLengthMax)), Math.max(room, SHOWN.roomMin)))
      .map((text, at) =>
        at === 0
          ? `${terminal.style(style, mark)} ${printable(name).padEnd(width)}  ${text}`
          : `${' '.repeat(width + 4)}${text}`,
      )
  })
  const bad = checks.filter(({ state }) => state === 'warning' || state === 'failed').length
  const legend = checks.some(({ state }) => state === 'optional')
    ? ['A dash marks something optional that is not set up.']
    : []
  return [...lines, '', ...legend, bad === 0 ? 'No problems found.' : `${count(bad, 'thing')} to look at.`]
}
