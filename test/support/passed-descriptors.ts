/** Tries to pass a descriptor to a unix socket, which Node cannot do. Needs python3. */
import { execFileSync } from 'node:child_process'
import { expect } from 'vitest'

/** Prints whether a descriptor is taken, and whether this kernel is too old to refuse one. */
const PASSES_ONE = `
import socket, sys
def works(call, *values):
    try: call(*values)
    except OSError: return False
    return True
helper = socket.socket(socket.AF_UNIX)
helper.connect(sys.argv[1])
print(works(socket.send_fds, helper, [b'P'], [0]), not works(helper.getsockopt, socket.SOL_SOCKET, 83))`

export function expectNoDescriptors(path: string): void {
  expect(String(execFileSync('python3', ['-c', PASSES_ONE, path]))).toMatch(/^(True|False) \1$/m)
}
