/** Shows the progress of a fetch, and makes sure that the user learns when its publisher is a stranger. */

import { AgentError } from '../../../base/error.ts'
import type { ErrorLine, ProgressLine } from '../../../tools/api/schemas.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { Progress } from '../../../tools/cli/progress.ts'
import { strangerLines } from './search.ts'

/** Names a stranger if the fetch fails or is interrupted, unless that `isAnnounced`. After a success, the caller does. */
export async function awaitFetch<Result>(
  events: AsyncIterable<ProgressLine | ErrorLine | { type: 'done'; result: Result }>,
  session: Session,
  { name, isAnnounced = false }: { name: string; isAnnounced?: boolean },
): Promise<Result> {
  let publisher: { stranger?: string } = {}
  try {
    using progress = new Progress(session.terminal.progressOutput, `Fetching ${name}`)
    for await (const event of events) {
      if (event.type === 'done') return event.result
      if (event.type !== 'progress') continue
      if (event.stranger === undefined) progress.show(event.doneBytes, event.totalBytes)
      else {
        publisher = event
        progress.relabel(`Fetching a stranger’s ${name}`)
      }
    }
  } catch (error) {
    throw isAnnounced ? error : namingStranger(error, publisher, session)
  }
  throw new Error('unreachable: the client throws on a truncated response')
}

/** Returns the error to throw. With `--json`, that must be all that goes to standard error, so it carries the notice. */
export function namingStranger<Thrown>(
  error: Thrown,
  publisher: { stranger?: string },
  { terminal, isJson }: Session,
): Thrown | AgentError {
  const [notice] = strangerLines(publisher)
  if (notice === undefined) return error
  if (!isJson) terminal.note(notice)
  if (!isJson || !(error instanceof AgentError)) return error
  const { code, message, next } = error
  return new AgentError(code, `${message} (${notice.trim()})`, { cause: error, ...(next && { next }) })
}
