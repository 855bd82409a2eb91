/** A member's requests share its slice of each turn, however they arrive. */
import { createServer } from 'node:http'
import { duplexPair } from 'node:stream'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { PacedSocket } from '../../../../agent/features/remote/member-connection.ts'
import { serializeRequests } from '../../../../agent/tools/http/pipelining.ts'

const [STREAMS, DEPTH] = [16, 3]

it('runs few pipelined requests of one member in a turn', async () => {
  let served = 0
  const server = createServer((_request, response) => {
    // Longer than a slice.
    for (const endMs = performance.now() + 6; performance.now() < endMs;);
    served++
    waiting.push(() => response.end())
  })
  const waiting: (() => void)[] = []
  serializeRequests(server, undefined, 0)
  const member = {}
  using stack = new DisposableStack()
  for (let nth = 0; nth < STREAMS; nth++) {
    const [near, far] = duplexPair()
    server.emit(
      'connection',
      stack.adopt(new PacedSocket(near, member), (socket) => void socket.destroy()),
    )
    far.resume().write('GET / HTTP/1.1\r\nhost: x\r\n\r\n'.repeat(DEPTH))
  }
  let mostInOneTurn = 0
  while (served < STREAMS * DEPTH) {
    const before = served
    // All streams become ready for their next requests at once.
    if (waiting.length === STREAMS) for (const end of waiting.splice(0)) end()
    await nextTurn()
    mostInOneTurn = Math.max(mostInOneTurn, served - before)
  }
  expect(mostInOneTurn).toBeLessThan(STREAMS / 4)
})
