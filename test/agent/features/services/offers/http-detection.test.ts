/** Telling web apps from other applications. */
import { expect, it } from 'vitest'
import { HttpDetection } from '../../../../../agent/features/services/offers/http-detection.ts'
import { TcpServer } from '../fake-services.ts'

it.each([
  ['a web app that rejects the request', ['HTTP/1.1 400 Bad Request\r\n\r\n'], ['http'], 1],
  ['a web app that is still starting', ['', 'HTTP/1.0 200 OK\r\n\r\n'], ['http'], 2],
  ['HTTPS', ['HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.'], ['tcp'], 1],
  ['SSH', ['SSH-2.0-OpenSSH\r\n'], ['tcp'], 1],
  ['a server that never answers', [], [], 3],
])('classifies %s, and then stops asking', async (_, answers, expected, requests) => {
  let asked = 0
  await using server = await TcpServer.start((socket) => socket.resume().end(answers[asked++] ?? ''))
  const results: string[] = []
  const detection = new HttpDetection((proto) => results.push(proto))
  for (let nth = 0; nth < 100; nth++) detection.passed({ host: '127.0.0.1', port: server.port })
  await detection.settled
  expect([results, asked]).toEqual([expected, requests])
})
