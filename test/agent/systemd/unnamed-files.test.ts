/** The filter that the service adds to its sandbox, in a process of its own. */
import { spawnSync } from 'node:child_process'
import { tmpdir } from 'node:os'
import { expect, it } from 'vitest'

const SCRIPT = `
import { forbidUnnamedFiles } from './agent/systemd/unnamed-files.ts'
const O_TMPFILE = 0o20000000 | fs.constants.O_DIRECTORY | fs.constants.O_RDWR
// This runs on another thread, which exists before the filter does.
const open = (flags) => fs.promises.open(${JSON.stringify(tmpdir())}, flags, 0o4700).then((file) => file.close()).then(() => 'ok', ({ code }) => code)
const before = await open(O_TMPFILE)
await forbidUnnamedFiles()
console.log(before, await open(O_TMPFILE), await open('r'))
`

it('keeps every thread from creating a file with O_TMPFILE, whose mode systemd does not check', () => {
  const command = ['--no-new-privs', process.execPath, '--input-type=module', '--eval', SCRIPT]
  const { stdout, stderr } = spawnSync('setpriv', command, { encoding: 'utf8' })
  expect(stdout, stderr).toBe('ok ENOTSUP ok\n')
})
