/** Which uncaught errors end the agent. */
import { expect, it } from 'vitest'
import { run } from '../../../support/agents.ts'

it('survives a closed stream in an event listener, but not a bug', async () => {
  const script = `
    import { StreamStateError } from '@libp2p/interface'
    import { surviveStreamErrors } from './agent/features/daemon/stream-errors.ts'
    surviveStreamErrors({ error: (_fields, event) => console.log(event) })
    AbortSignal.timeout(1).onabort = () => { throw new StreamStateError() }
    setTimeout(() => Promise.reject(new Error('a bug')), 1)`
  expect(await run(process.execPath, ['--input-type=module', '-e', script])).toMatchObject({
    code: 1,
    stdout: 'stream.use_failed\n',
    stderr: expect.stringContaining('Error: a bug'),
  })
})

it('survives the failure of sockets that have no listener', async () => {
  const script = `
    import { connect, createServer } from 'node:net'
    import { surviveStreamErrors } from './agent/features/daemon/stream-errors.ts'
    surviveStreamErrors(console)
    const fail = (socket) => socket.destroy(new Error('evicted')).once('close', () => console.log('closed'))
    const server = createServer((socket) => {
      for (const one of [socket, client]) fail(one)
      server.close()
    })
    await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve))
    const client = connect(server.address().port, '127.0.0.1')`
  expect(await run(process.execPath, ['--input-type=module', '-e', script])).toMatchObject({
    code: 0,
    stdout: 'closed\nclosed\n',
  })
})
