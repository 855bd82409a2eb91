/** Debian's Firefox, which Playwright cannot drive. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { onTestFinished } from 'vitest'

/** Shows the page in a new profile until the test ends. */
export function openInFirefox(url: string): void {
  const home = mkdtempSync(join(tmpdir(), 'undernet-firefox-'))
  const firefox = spawn('/usr/bin/firefox-esr', ['--headless', '--profile', home, url], {
    env: { PATH: process.env.PATH, HOME: home },
    stdio: 'ignore',
    detached: true,
  })
  const ended = once(firefox, 'exit')
  onTestFinished(async () => {
    if (firefox.pid !== undefined) process.kill(-firefox.pid, 'SIGKILL')
    await ended
    rmSync(home, { recursive: true, maxRetries: 5 })
  })
}
