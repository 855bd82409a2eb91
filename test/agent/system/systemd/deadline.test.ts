/** The deadline for units, against a stand-in for systemctl and a fast clock. */
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { runCommand } from '../../../../agent/system/install/machine.ts'

/** A job ends when its unit is killed, or its state has been asked for 60 times, which is 30 seconds by the real clock. */
const SYSTEMCTL = `#!/bin/sh
cd "\${0%/*}"
is_over() { [ -e killed ] || [ "$(wc -l <asked)" -ge 60 ]; }
case $1 in
  is-active) echo >>asked; if is_over; then echo inactive; else cat state; fi ;;
  kill) echo "$*" >killed ;;
  *) until is_over; do /bin/sleep 0.05; done; echo done; exit 5 ;;
esac
`

let directory: string
beforeEach(() => {
  directory = mkdtempSync(join(tmpdir(), 'undernet-deadline-'))
  writeFileSync(join(directory, 'systemctl'), SYSTEMCTL, { mode: 0o755 })
  writeFileSync(join(directory, 'sleep'), '#!/bin/sh\nexec /bin/sleep 0.005\n', { mode: 0o755 })
  writeFileSync(join(directory, 'asked'), '')
  vi.stubEnv('PATH', `${directory}:${process.env.PATH}`)
})
afterEach(() => {
  vi.unstubAllEnvs()
  rmSync(directory, { recursive: true })
})

it.each(['stop undernet.socket', 'restart', 'try-restart', 'start'])(
  '%s kills an agent that does not stop',
  async (job) => {
    writeFileSync(join(directory, 'state'), 'deactivating\n')
    expect(await runCommand(['systemctl', ...job.split(' '), 'undernet.service'])).toEqual({
      status: 5,
      output: 'done',
    })
    expect(readFileSync(join(directory, 'killed'), 'utf8')).toBe('kill --signal=KILL undernet.service\n')
  },
)

it('does not kill an agent that starts slowly', async () => {
  writeFileSync(join(directory, 'state'), 'activating\n')
  await runCommand(['systemctl', 'restart', 'undernet.service'])
  expect(existsSync(join(directory, 'killed'))).toBe(false)
})

it('watches the user who runs containers too, but gives them longer', async () => {
  writeFileSync(join(directory, 'state'), 'deactivating\n')
  await runCommand(['systemctl', 'stop', 'user-990.slice', 'user@990.service'])
  expect(existsSync(join(directory, 'killed'))).toBe(false)
})
