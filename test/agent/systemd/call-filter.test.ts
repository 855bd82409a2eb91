/** The filter that the service adds to its sandbox, in a process of its own. */
import { spawnSync } from 'node:child_process'
import { tmpdir } from 'node:os'
import { expect, it } from 'vitest'

const SCRIPT = `
import { addCallFilter } from './agent/systemd/call-filter.ts'
const O_TMPFILE = 0o20000000 | fs.constants.O_DIRECTORY | fs.constants.O_RDWR
// This runs on another thread, which exists before the filter does.
const open = (flags) => fs.promises.open(${JSON.stringify(tmpdir())}, flags, 0o4700).then((file) => file.close()).then(() => 'ok', ({ code }) => code)
const before = await open(O_TMPFILE)
await addCallFilter()
console.log(before, await open(O_TMPFILE), await open('r'))
`

it('keeps every thread from creating a file with O_TMPFILE, whose mode systemd does not check', () => {
  const command = ['--no-new-privs', process.execPath, '--input-type=module', '--eval', SCRIPT]
  const { stdout, stderr } = spawnSync('setpriv', command, { encoding: 'utf8' })
  expect(stdout, stderr).toBe('ok ENOTSUP ok\n')
})

it('refuses to set an encryption policy, and no other ioctl', () => {
  const script = `
    import koffi from 'koffi'
    import { addCallFilter } from './agent/systemd/call-filter.ts'
    const ioctl = koffi.load(null).func('int ioctl(int fd, unsigned long request, void *value)')
    const errorOf = (request) => ioctl(-1, request, null) && util.getSystemErrorName(-koffi.errno())
    await addCallFilter()
    console.log(errorOf(0x800c6613), errorOf(0x80086601))`
  const command = ['--no-new-privs', process.execPath, '--input-type=module', '--eval', script]
  const { stdout, stderr } = spawnSync('setpriv', command, { encoding: 'utf8' })
  expect(stdout, stderr).toBe('ENOTSUP EBADF\n')
})
