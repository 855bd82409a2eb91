/** Makes changed files take effect: reloads systemd, and restarts the programs that read the files. */
import { AgentError } from '../../base/error.ts'
import { type Command, NO_SUCH_UNIT, RELOAD, RESTART_AGENT, runCommand } from './machine.ts'

/** A command that is needed if one of the paths has changed. It runs before systemd's reload unless `isAfterReload`. */
export type Restart = { paths: readonly string[]; command: Command; isAfterReload?: boolean }

/** The commands that make changes to these paths take effect, in order. The agent restarts last. */
export function commandsFor(
  parts: readonly { restarts?: readonly Restart[] }[],
  changed: readonly string[],
): Command[] {
  const rank = ({ command, isAfterReload }: Restart) =>
    command === RESTART_AGENT ? 3 : isAfterReload ? 2 : command === RELOAD ? 1 : 0
  const needed = parts
    .flatMap(({ restarts = [] }) => restarts)
    .filter(({ paths }) => paths.some((path) => changed.includes(path)))
  return [...new Set(needed.toSorted((a, b) => rank(a) - rank(b)).map(({ command }) => command))]
}

/**
 * Runs them and describes each failure. A missing unit is not one: Nix, for example, also works without its daemon. `refusal` is set if systemd
 * has kept its old units.
 */
export async function restartPrograms(commands: readonly Command[], run = runCommand) {
  const failures: string[] = []
  let refusal: AgentError | undefined
  for (const [at, command] of commands.entries()) {
    // The agent would bring back the old units' helpers, and the resolver may not start again while /run is full.
    if (refusal !== undefined && command[1] !== 'stop') continue
    const { status, output } = await run(command)
    if (status === 0 || status === NO_SUCH_UNIT) continue
    if (command === RELOAD) refusal = reloadRefusal(output, commands.slice(at))
    else failures.push(`agent: ${output}`, `       Fix that, then run: sudo ${command.join(' ')}`)
  }
  return { failures, refusal }
}

function reloadRefusal(output: string, left: readonly Command[]): AgentError {
  return new AgentError(
    'failed',
    `the change has not taken effect, because systemd did not reload its units:\n${output}`,
    {
      next: `Fix that, then run: ${left.map((command) => `sudo ${command.join(' ')}`).join('; ')}`,
    },
  )
}
