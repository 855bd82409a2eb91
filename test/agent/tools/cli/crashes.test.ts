/** Nothing that a hostile agent says reaches the terminal by way of Node's own report of an error. */
import { spawnSync } from 'node:child_process'
import { expect, it } from 'vitest'

const ESCAPES = JSON.stringify('\x1b]52;c;cm0gLXJm\x07')

function runWith(action: string) {
  const script = `
    import { CommandLine } from './agent/tools/cli/command-line.ts'
    import { commands } from './agent/commands.ts'
    const line = new CommandLine(commands)
    line.reportCrashes()
    ${action}
    process.exitCode = await line.run(['policy', 'check', '-'])`
  return spawnSync(process.execPath, ['--input-type=module', '--eval', script], {
    encoding: 'utf8',
    input: 'grants = []',
  })
}

it.each([
  ['an exit status', `line.endWith({ constructor: { name: ${ESCAPES} } })`],
  ['an uncaught error', `setImmediate(() => { throw new Error(${ESCAPES}) })`],
  ['an unhandled rejection', `Promise.reject(new Error(${ESCAPES}))`],
])('prints no escape sequence from %s, and fails', (_, action) => {
  expect(runWith(action)).toMatchObject({ status: 1, stderr: expect.not.stringContaining('\x1b]') })
})
