/** Which uncaught errors end the agent. */
import { expect, it } from 'vitest'
import { run } from '../../agents.ts'

it('survives a closed stream in an event listener, but not a bug', async () => {
  const script = `
    import { StreamStateError } from '@libp2p/interface'
    import { surviveStreamErrors } from './agent/daemon/stream-errors.ts'
    surviveStreamErrors({ error: (_fields, event) => console.log(event) })
    AbortSignal.timeout(1).onabort = () => { throw new StreamStateError() }
    setTimeout(() => Promise.reject(new Error('a bug')), 1)`
  expect(await run(process.execPath, ['--input-type=module', '-e', script])).toMatchObject({
    code: 1,
    stdout: 'stream.use_failed\n',
    stderr: expect.stringContaining('Error: a bug'),
  })
})
