/** Consent to a change that drops data, rights or settings. Unlike with `agreed`, a script must give it too. */
import { AgentError } from '../../base/error.ts'
import { agreed } from './agreement.ts'
import type { Session } from './command-line.ts'

/**
 * Asks on a terminal, and refuses without one. The last line of `question` is the question itself; the lines before it say what would be
 * dropped, and become the error. `flag` is the option that sets `isSettled`.
 *
 * @throws {AgentError} `cancelled`; `usage` without a terminal
 */
export async function consented(
  session: Pick<Session, 'terminal'>,
  isSettled: boolean,
  question: string,
  flag = '--yes',
): Promise<void> {
  if (isSettled || session.terminal.canAsk) return await agreed(session, isSettled, question)
  const dropped = question.split('\n').slice(0, -1).join('\n')
  throw new AgentError('usage', dropped || `there is no terminal to ask: ${question}`, {
    next: `Nothing was changed. To go ahead, add ${flag}.`,
  })
}
