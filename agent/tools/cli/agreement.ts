/** Confirmation before an irreversible action. */
import { AgentError } from '../../base/error.ts'
import type { Session } from './command-line.ts'

/** Prompts only on a terminal; scripts are assumed to mean it. @throws {AgentError} `cancelled` */
export async function agreed(
  { terminal }: Pick<Session, 'terminal'>,
  isSettled: boolean,
  question: string,
): Promise<void> {
  if (isSettled || !terminal.canAsk || (await terminal.confirm(question))) return
  throw new AgentError('cancelled', 'nothing was changed')
}
