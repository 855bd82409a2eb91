/** The filter that the service adds to its sandbox, in a process of its own. */
import { execFileSync } from 'node:child_process'
import { tmpdir } from 'node:os'
import { expect, it } from 'vitest'

const SCRIPT = `
import { addCallFilter } from './agent/system/systemd/call-filter.ts'
const O_TMPFILE = 0o20000000 | fs.constants.O_DIRECTORY | fs.constants.O_RDWR
// This runs on another thread, which exists before the filter does.
const open = (flags) => fs.promises.open(${JSON.stringify(tmpdir())}, flags, 0o4700).then((file) => file.close()).then(() => 'ok', ({ code }) => code)
const before = await open(O_TMPFILE)
await addCallFilter()
console.log(before, await open(O_TMPFILE), await open('r'))
`

function outputOf(script: string): string {
  const command = ['--no-new-privs', process.execPath, '--input-type=module', '--eval', script]
  return execFileSync('setpriv', command, { encoding: 'utf8' })
}

it('keeps every thread from creating a file with O_TMPFILE, whose mode systemd does not check', () => {
  expect(outputOf(SCRIPT)).toBe('ok ENOTSUP ok\n')
})

it('refuses the ioctls of file systems, but not those of terminals and sockets', () => {
  const script = `
    import koffi from 'koffi'
    import { addCallFilter } from './agent/system/systemd/call-filter.ts'
    const ioctl = koffi.load(null).func('int ioctl(int fd, unsigned long request, void *value)')
    const errorOf = (request) => ioctl(-1, request, null) && util.getSystemErrorName(-koffi.errno())
    await addCallFilter()
    const requests = { encrypt: 0x800c6613, verity: 0x40806685, xfsHint: 0x401c5820, subvolume: 0x5000940e, FIONBIO: 0x5421, SIOCGIFINDEX: 0x8933 }
    console.log(...Object.values(requests).map(errorOf))`
  expect(outputOf(script)).toBe('ENOTSUP ENOTSUP ENOTSUP ENOTSUP EBADF EBADF\n')
})

it('refuses internet protocols other than TCP and UDP', () => {
  const script = `
    import koffi from 'koffi'
    import { addCallFilter } from './agent/system/systemd/call-filter.ts'
    const socket = koffi.load(null).func('int socket(int family, int type, int protocol)')
    await addCallFilter()
    const kinds = { tcp: [2, 0o4001, 0], udp: [2, 2, 17], unix: [1, 5, 0], netlink: [16, 3, 4], sctp: [2, 1, 132], sctp6: [10, 5, 0], mptcp: [2, 1, 262] }
    console.log(...Object.keys(kinds).filter((kind) => socket(...kinds[kind]) < 0 && koffi.errno() === os.constants.errno.ENOTSUP))`
  expect(outputOf(script)).toBe('sctp sctp6 mptcp\n')
})

it('refuses to set extended attributes', () => {
  const script = `
    import koffi from 'koffi'
    import { addCallFilter } from './agent/system/systemd/call-filter.ts'
    await addCallFilter()
    const errorOf = (call) => koffi.load(null).func(call, 'int', Array(5).fill('long'))(-1, 0, 0, 0, 0) && util.getSystemErrorName(-koffi.errno())
    console.log(...['setxattr', 'lsetxattr', 'fsetxattr', 'getxattr'].map(errorOf))`
  expect(outputOf(script)).toBe('ENOTSUP ENOTSUP ENOTSUP EFAULT\n')
})

it('refuses the locks and leases that can outlive a process, but not those of SQLite', () => {
  const script = `
    import koffi from 'koffi'
    import { addCallFilter } from './agent/system/systemd/call-filter.ts'
    const fcntl = koffi.load(null).func('int fcntl(int fd, int command, long value)')
    await addCallFilter()
    const commands = { F_OFD_SETLK: 37, F_OFD_SETLKW: 38, F_SETLEASE: 1024, F_SETLK: 6 }
    console.log(...Object.values(commands).map((one) => fcntl(-1, one, 0) && util.getSystemErrorName(-koffi.errno())))`
  expect(outputOf(script)).toBe('ENOTSUP ENOTSUP ENOTSUP EBADF\n')
})

it('refuses socket pairs of other families than AF_UNIX', () => {
  const script = `
    import koffi from 'koffi'
    import { addCallFilter } from './agent/system/systemd/call-filter.ts'
    const socketpair = koffi.load(null).func('int socketpair(int family, int type, int protocol, void *fds)')
    await addCallFilter()
    const families = { unix: 1, tipc: 30 }
    console.log(...Object.values(families).map((one) => socketpair(one, 1, 0, Buffer.alloc(8)) ? util.getSystemErrorName(-koffi.errno()) : 'ok'))`
  expect(outputOf(script)).toBe('ok ENOTSUP\n')
})
