/** Opens a URL in the user's browser. Callers build it from validated parts, so that an agent cannot send the browser anywhere else. */
import { spawn } from 'node:child_process'
import type { Session } from './command-line.ts'

/** Always prints the URL. Returns whether it was opened too, which root never does: the agent and its peers decide what the page contains. */
export function showInBrowser({ terminal, isJson }: Session, url: string): boolean {
  if (isJson) terminal.json({ url })
  else terminal.print(terminal.style('bold', url))
  if (
    isJson ||
    process.getuid?.() === 0 ||
    !['DISPLAY', 'WAYLAND_DISPLAY', 'BROWSER'].some((variable) => process.env[variable])
  )
    return false
  // Detached, so that Ctrl-C does not end the browser.
  spawn('xdg-open', [url], { detached: true, stdio: 'ignore' })
    .on('error', () => terminal.note('Could not run xdg-open. Paste the URL into your browser.'))
    .unref()
  return true
}
