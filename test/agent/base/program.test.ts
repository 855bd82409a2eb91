/** Running other programs. */
import { expect, it } from 'vitest'
import { runProgram } from '../../../agent/base/program.ts'

const shell = (script, options = {}) => runProgram('sh', ['-c', script], { msMax: 60_000, ...options })

it('passes input, and returns the status with both outputs', async () => {
  expect(await shell('cat; echo no >&2; exit 3', { input: 'yes' })).toEqual({
    status: 3,
    stdout: 'yes',
    stderr: 'no\n',
  })
})

it('tells a missing program from one that is late, killed or prints too much', async () => {
  const outcomes = await Promise.all([
    runProgram('no-such-program', [], { msMax: 60_000 }),
    shell('exec sleep 60', { msMax: 50 }),
    shell('kill -9 $$'),
    shell('exec yes', { outputBytesMax: 1_000 }),
  ])
  expect(outcomes.map(({ status }) => status)).toEqual(['missing', 'late', 'stopped', 'stopped'])
})

it('stops the program when the signal fires', async () => {
  const stop = new AbortController()
  const running = shell('exec sleep 600', { signal: stop.signal, msMax: 600_000 })
  stop.abort(new Error('enough'))
  await expect(running).rejects.toThrow('enough')
})
