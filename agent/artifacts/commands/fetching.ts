/** Shows the progress of a fetch, and makes sure that the user learns when its publisher is a stranger. */
import type { ErrorLine, ProgressLine } from '../../api/schemas.ts'
import { Progress } from '../../cli/progress.ts'
import type { Terminal } from '../../cli/terminal.ts'
import { strangerLines } from './search.ts'

/** Names a stranger if the fetch fails or is interrupted, unless that `isAnnounced`. After a success, the caller does. */
export async function awaitFetch<Result>(
  events: AsyncIterable<ProgressLine | ErrorLine | { type: 'done'; result: Result }>,
  terminal: Terminal,
  { name, isAnnounced = false }: { name: string; isAnnounced?: boolean },
): Promise<Result> {
  let notice: string[] = []
  try {
    using progress = new Progress(terminal.progressOutput, `Fetching ${name}`)
    for await (const event of events) {
      if (event.type === 'done') return event.result
      if (event.type !== 'progress') continue
      if (event.stranger === undefined) progress.show(event.doneBytes, event.totalBytes)
      else {
        notice = strangerLines(event)
        progress.relabel(`Fetching a stranger’s ${name}`)
      }
    }
  } catch (error) {
    if (!isAnnounced) for (const line of notice) terminal.note(line)
    throw error
  }
  throw new Error('unreachable: the client throws on a truncated response')
}
