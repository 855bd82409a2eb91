/** A host with several addresses: each gets longer than a distant server needs, and one that drops packets is given up for the next. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { connect } from 'node:net'
import { expect, it } from 'vitest'
import { send } from '../../../../agent/tools/http/outbound.ts'
import { rawServer } from '../../../support/raw-http.ts'
import { resolvingTo } from '../../../support/resolving.ts'
import { soon, stopwatch } from '../../../support/waiting.ts'

/** By geostationary satellite. */
const ROUND_TRIP_MS = 650
const SILENT = '127.0.0.2'

it.each([
  ['http', 'ok'],
  // Its answer shows that the second address was reached, without a certificate.
  ['https', 'it does not speak HTTPS on that port'],
])('waits a long round trip for the first address, then uses the next: %s', async (scheme, outcome) => {
  using server = await rawServer((socket) => socket.end('HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok'))
  using _silent = await dropConnections(Number(server.url.port))
  const get = async (...addresses: string[]) => {
    using _names = resolvingTo(...addresses)
    const response = await send(new URL(`${scheme}://far.example:${server.url.port}`), { signal: soon() })
    return String(await response.whole(2))
  }
  const reasonOf = (error: Error) => error.message
  // This starts the TLS thread.
  await get('224.0.0.1').catch(reasonOf)
  const [begunMs, elapsedMs] = [performance.now(), stopwatch()]
  expect(await get(SILENT, '127.0.0.1').catch(reasonOf)).toBe(outcome)
  expect(performance.now() - begunMs).toBeGreaterThan(ROUND_TRIP_MS)
  expect(elapsedMs()).toBeLessThan(5 * ROUND_TRIP_MS)
})

/** The kernel ignores connections to a listener whose queue is full. */
async function dropConnections(port: number): Promise<Disposable> {
  const neverAccepts = `net.createServer().listen({ host: '${SILENT}', backlog: 1, port: ${port} }, () => {
    fs.writeSync(1, 'listening')
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 60_000)
  })`
  using stack = new DisposableStack()
  await once(stack.use(spawn(process.execPath, ['-e', neverAccepts])).stdout, 'data', { signal: soon() })
  for (let nth = 0; nth < 2; nth++) {
    const client = stack.adopt(connect(port, SILENT), (socket) => socket.destroy())
    await once(client, 'connect')
  }
  return stack.move()
}
