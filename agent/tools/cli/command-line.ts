/**
 * The framework shared by all commands. A command declares its summary and examples, and receives an API client and the terminal. Whatever it
 * throws becomes a message, a suggested next step and an exit status.
 *
 * Exit status: 0 done, 1 failed, 2 usage, 3 the agent is not running, 4 not allowed, 5 not found, 130 interrupted.
 */

import { type Argument, Command, CommanderError } from 'commander'
import { adviceIn } from '../../base/advice.ts'
import { AgentError, type AgentErrorCode } from '../../base/error.ts'
import { printable, printableJson } from '../../base/printable.ts'
import { VERSION } from '../../base/version.ts'
import { Client } from '../api/client.ts'
import {
  addDestinationFlags,
  type Destination,
  type DestinationFlags,
  destinationOf,
  leadingFlags,
  localOnly,
  withoutDestination,
} from './destination.ts'
import { withCommandElsewhere } from './elsewhere.ts'
import { explained } from './explained.ts'
import { socketCandidates } from './find-socket.ts'
import { Interrupted, Interruption } from './interruption.ts'
import { wrap } from './table.ts'
import { Terminal } from './terminal.ts'

const EXIT: Partial<Record<AgentErrorCode, number>> = { usage: 2, 'not-running': 3, 'not-allowed': 4, 'not-found': 5 }
/** The status that a shell reports for a process killed by SIGINT. */
const EXIT_INTERRUPTED = 130
const EXIT_STATUS_MAX = 255

/** Longer lines are hard to read. */
const HELP_COLUMNS = 100
/** Lines an error up after `agent: `. */
const INDENT = ' '.repeat(7)

/** Other words for a subcommand, so that `ls` and `rm` work with every noun. */
const VERB_ALIASES = new Map([
  ['ls', ['list']],
  ['rm', ['remove']],
  ['leave', ['rm', 'remove']],
  ['revoke', ['rm', 'remove']],
])
const OTHER_COMMANDS = 'Other:'

/** Shared by all commands that act on one network. */
export const IN_NETWORK = ['--network <name>', 'network name or id prefix'] as const

/** One command's run. */
export type Session = {
  client: Client
  terminal: Terminal
  isJson: boolean
  /** Fires on Ctrl-C. Only commands that need to clean up use it; the others simply exit. */
  interrupted: () => AbortSignal
}

export type CommandSpec = {
  /** With its arguments: `get <ref>`. */
  usage: string
  summary: string
  /** Follows the summary in the command's --help. */
  details?: string
  /** Without the leading `agent`, each with what it does. */
  examples: readonly (readonly [string, string])[]
  /** What to suggest for an unknown flag, such as one of Docker's. The first pattern that matches counts. */
  flagHints?: readonly (readonly [RegExp, string])[]
  /** Set for a subcommand, such as `trust add`. */
  parent?: Command
}

export type Work<Options, Arguments extends unknown[]> = (
  session: Session,
  options: Options,
  ...args: Arguments
) => Promise<void>

export type Commands = {
  /** Printed above and below the list of commands in --help. */
  description: string
  epilogue: string
  /** The sections of --help, each with its commands. Any other command is listed last. */
  groups: Readonly<Record<string, readonly string[]>>
  /** Words that stand for another command. */
  synonyms: ReadonlyMap<string, readonly string[]>
  /** Commands that stand for another when a name follows them: `start web`. */
  withArgument: ReadonlyMap<string, string>
  /** What to suggest for words that people know from other tools. */
  hints: ReadonlyMap<string, string>
  /** The commands that work on another machine's agent, each with all its subcommands, and how to reach that agent. */
  remote: { commands: readonly string[]; client(to: Destination, local: Client, terminal: Terminal): Promise<Client> }
  /** Each entry loads the function that declares the command of that name. */
  byWord: Readonly<Record<string, () => Promise<(line: CommandLine) => void>>>
}

export class CommandLine {
  readonly program: Command
  readonly terminal: Terminal
  /** Each command's examples, for the reference and the tests that run them. */
  readonly examples = new Map<Command, CommandSpec['examples']>()
  readonly #commands: Commands
  /** The commands that talk to an agent. */
  readonly #asking = new Set<Command>()
  #leading: DestinationFlags = {}
  #given: readonly string[] = []
  #isJson = false
  /** The value of --network, for the advice after an error. */
  #network: string | undefined
  #status = 0

  constructor(commands: Commands, terminal = new Terminal()) {
    this.#commands = commands
    this.terminal = terminal
    this.program = new Command('agent')
      .description(commands.description)
      .version(`undernet ${VERSION}`, '-V, --version', 'print the version')
      .configureHelp({ helpWidth: Math.min(terminal.columns ?? HELP_COLUMNS, HELP_COLUMNS), subcommandTerm })
      .configureOutput({
        writeOut: (text) => terminal.print(text.trimEnd()),
        writeErr: (text) => terminal.note(text.trimEnd()),
      })
      .exitOverride()
      .showSuggestionAfterError()
      .commandsGroup(OTHER_COMMANDS)
      .helpCommand('help [command]', 'show help and examples for a command')
      .addHelpText('after', commands.epilogue)
      .hook('preAction', (_program, command) => {
        const destination = this.#asking.has(command) ? undefined : destinationOf(this.#leading, undefined, {})
        if (destination !== undefined) throw localOnly(wordsOf(command), destination)
      })
  }

  /** A new command line with every command declared, for generating completions and documentation. */
  async withAllCommands(): Promise<CommandLine> {
    const line = new CommandLine(this.#commands, this.terminal)
    await line.#declare()
    return line
  }

  /** Declares the command called `word`. If there is none, declares all of them, for help and typo suggestions. */
  async #declare(word?: string): Promise<void> {
    const all = Object.entries(this.#commands.byWord)
    const order = Object.values(this.#commands.groups).flat()
    const placeOf = (name: string) => (order.includes(name) ? order.indexOf(name) : order.length)
    all.sort(([a], [b]) => placeOf(a) - placeOf(b))
    const named = all.filter(([name]) => name === word)
    for (const add of await Promise.all((named.length > 0 ? named : all).map(([, load]) => load()))) add(this)
  }

  /** Declares a command; `asks` attaches its action. */
  command(spec: CommandSpec): Command {
    const { usage, summary, details, examples, flagHints = [], parent = this.program } = spec
    const command = parent
      .command(usage)
      .summary(summary)
      .description(details ? `${sentence(summary)} ${details}` : sentence(summary))
      .exitOverride()
      .helpCommand(false)
      .addHelpText('after', exampleText(examples))
      .showHelpAfterError(`Run \`${wordsOf(parent)} ${usage.split(' ')[0]} --help\` for usage.`)
      .configureOutput({
        outputError(text, write) {
          const [, flag] = /^error: unknown option '(.*)'/.exec(text) ?? []
          const [, hint = ''] = flagHints.find(([pattern]) => flag !== undefined && pattern.test(flag)) ?? []
          write(text + hint)
        },
      })
    if (parent === this.program) {
      const group = Object.entries(this.#commands.groups).find(([, words]) => words.includes(command.name()))
      if (group) command.helpGroup(`${group[0]}:`)
    } else command.aliases(VERB_ALIASES.get(command.name()) ?? [])
    this.examples.set(command, examples)
    return command
  }

  /** Sets the action of a command that talks to the agent, and adds --json and the flags that choose the agent. */
  asks<Arguments extends unknown[], Options extends object = object>(
    command: Command,
    work: Work<Options, Arguments>,
  ): void {
    const { remote } = this.#commands
    const worksRemotely = remote.commands.some((words) => `${wordsOf(command)} `.startsWith(`agent ${words} `))
    this.#asking.add(command)
    addDestinationFlags(command, worksRemotely)
    command
      .option('--json', 'print JSON, for scripts')
      .option('--socket <path>', 'socket of the agent to connect to')
      .action(async (...given: unknown[]) => {
        // A parent with an action of its own, such as `pin`, parses the flags that it shares with its subcommands.
        const flags = { ...this.#leading, ...command.optsWithGlobals<{ json?: boolean; socket?: string }>() }
        const { json = false, socket, ...options } = flags
        this.#isJson = json
        this.#network = command.optsWithGlobals<{ network?: string }>().network
        const destination = destinationOf(flags, socket, process.env)
        if (destination !== undefined && !worksRemotely) throw localOnly(wordsOf(command), destination)
        const local = new Client(async () => (socket === undefined ? await socketCandidates() : [socket]))
        const client = destination === undefined ? local : await remote.client(destination, local, this.terminal)
        using interruption = new Interruption()
        const session: Session = {
          client,
          terminal: this.terminal,
          isJson: json,
          interrupted: () => interruption.begin(),
        }
        try {
          // Commander adds its options and itself to the arguments.
          await work(session, withoutDestination(options) as Options, ...(given.slice(0, -2) as Arguments))
        } catch (error) {
          if (client.isRemote && error instanceof TypeError) throw unreadableReply(error)
          throw withCommandElsewhere(error, command, this.#given)
        }
      })
  }

  /** Sets the exit status, for a command that has reported the problem itself. It may come from another machine, so anything invalid counts as 1. */
  endWith(status: number): void {
    this.#status = Number.isInteger(status) && status >= 0 && status <= EXIT_STATUS_MAX ? status : 1
  }

  /** Reports an error that escapes the command like any other. Node would print it raw, with whatever escape sequences a peer has put into it. */
  reportCrashes(): void {
    process.on('uncaughtException', (error) => process.exit(this.#report(error)))
  }

  /** Runs one command and returns its exit status. Errors are printed, not thrown. */
  async run(given: readonly string[]): Promise<number> {
    try {
      const { flags, words: typed } = leadingFlags(given)
      this.#leading = flags
      this.#given = given
      const next = this.#commands.hints.get(typed[0] ?? '')
      if (next !== undefined) throw new AgentError('usage', `unknown command '${typed[0]}'`, { next })
      const named = /^\w/.test(typed[1] ?? '') ? this.#commands.withArgument.get(typed[0] ?? '') : undefined
      const synonym = named === undefined ? this.#commands.synonyms.get(typed[0] ?? '') : [named]
      const words = synonym ? [...synonym, ...typed.slice(1)] : typed
      await this.#declare(words[0])
      await this.program.parseAsync(words, { from: 'user' })
      return this.#status
    } catch (error) {
      if (error instanceof CommanderError) return error.exitCode === 0 ? 0 : 2
      return this.#report(error)
    }
  }

  #report(error: unknown): number {
    if (error instanceof Interrupted) {
      if (error.message) this.terminal.note(error.message)
      return EXIT_INTERRUPTED
    }
    const { code, message, next: advice } = explained(error)
    const next = advice && adviceIn(this.#network, advice)
    if (this.#isJson) {
      this.terminal.note(printableJson({ error: { code, message, ...(next && { next }) } }))
    } else {
      const columns = (this.terminal.noteColumns ?? Number.POSITIVE_INFINITY) - INDENT.length
      const [first = '', ...more] = [...message.split('\n'), ...(next ? [next] : [])].flatMap((line) =>
        wrap(printable(line), columns),
      )
      this.terminal.note(
        `${this.terminal.styleNote(['red', 'bold'], 'agent:')} ${first}`,
        ...more.map((line) => `${INDENT}${line}`),
      )
    }
    return EXIT[code] ?? 1
  }
}

/** `get <ref>`, without commander's `[options]`. */
function subcommandTerm(command: Command): string {
  const name = command.aliases().includes('rm') ? `rm, ${command.name()}` : command.name()
  return [name, ...command.registeredArguments.map(argumentTerm)].join(' ')
}

function argumentTerm(argument: Argument): string {
  const name = `${argument.name()}${argument.variadic ? '...' : ''}`
  return argument.required ? `<${name}>` : `[${name}]`
}

function sentence(summary: string): string {
  return `${summary.charAt(0).toUpperCase()}${summary.slice(1)}.`
}

function exampleText(examples: CommandSpec['examples']): string {
  const width = Math.max(...examples.map(([typed]) => typed.length))
  return ['', 'Examples:', ...examples.map(([typed, does]) => `  agent ${typed.padEnd(width)}  ${does}`)].join('\n')
}

/** As typed: `agent service`. */
function wordsOf(command: Command): string {
  return command.parent ? `${wordsOf(command.parent)} ${command.name()}` : command.name()
}

/** Commands load no schemas, so a reply of the wrong shape shows only when they use it. */
function unreadableReply(cause: TypeError): AgentError {
  return new AgentError('failed', `the other machine sent a reply that this command cannot read (${cause.message})`, {
    cause,
    next: 'Check that both machines run the same version: `agent --version`.',
  })
}
