/** Holds values from the agent to a strict form before they reach a program, or a file that a program will read. The agent may be compromised. */
import { AgentError } from '../../base/error.ts'

/** No key, token or address is longer. */
const VALUE_LENGTH_MAX = 8_192

/** The agent did answer, so this must not pass for one that is stopped or has the feature off. */
export class InvalidReplyError extends AgentError {}

/** Runs `make`, which checks the reply to `path`. @throws {AgentError} `failed` */
export function validated<Made>(path: string, make: () => Made): Made {
  try {
    return make()
  } catch (cause) {
    throw new InvalidReplyError('failed', `the agent sent an invalid response to ${path}`, {
      cause,
      next: 'If it runs a different version than this command, restart it. Otherwise do not trust it: see its log.',
    })
  }
}

/** For use inside `validated`. */
export function matching(text: unknown, pattern: RegExp): string {
  if (typeof text === 'string' && text.length <= VALUE_LENGTH_MAX && pattern.test(text)) return text
  throw new Error(`a value does not match ${pattern}`)
}
