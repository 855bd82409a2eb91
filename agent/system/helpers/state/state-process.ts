/** The helper process of state-work.ts. Reads one request from standard input and writes one response to standard output. */
import { once } from 'node:events'
import { closeSync, existsSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { createInterface } from 'node:readline'
import { explained } from '../../../tools/cli/explained.ts'
import { type Answer, workHere } from './state-work.ts'

/** A flag in /proc/PID/fdinfo. Node sets it on every descriptor that it opens. */
const O_CLOEXEC = 0o2000000
/** See core(5). */
const DUMP_FILTER = '/proc/self/coredump_filter'

closeInherited()
// The directory's owner can make this process dump core, and its memory may hold a passphrase.
if (existsSync(DUMP_FILTER)) writeFileSync(DUMP_FILTER, '0')
const input = createInterface({ input: process.stdin })
// The parent command has exited.
input.once('close', () => process.exit())
const [line] = (await once(input, 'line')) as [string]
const [name, options] = JSON.parse(line) as Parameters<typeof workHere>
const answer: Answer = await workHere(name, options).then(
  (result) => ({ result }),
  (error: unknown) => ({ error: explained(error) }),
)
process.stdout.write(JSON.stringify(answer), () => process.exit())

/** Descriptors that are open in root's shell (`exec 200>lock`) are inherited by all its descendants. */
function closeInherited(): void {
  for (const fd of readdirSync('/proc/self/fd').map(Number)) {
    const about = `/proc/self/fdinfo/${fd}`
    if (fd <= 2 || !existsSync(about)) continue
    const [, flags = ''] = /^flags:\s*(\d+)/m.exec(readFileSync(about, 'utf8')) ?? []
    if ((Number.parseInt(flags, 8) & O_CLOEXEC) === 0) closeSync(fd)
  }
}
