/** Input that arrives in pieces. */
import { expect, it } from 'vitest'
import { cpuMs } from '../../../agent/base/slices.ts'
import { UnreadBytes } from '../../../agent/base/unread-bytes.ts'
import { messages } from '../../../agent/features/services/discovery/grpc.ts'

it('keeps the order, and never changes what it has handed on', () => {
  const unread = new UnreadBytes()
  const taken: Buffer[] = []
  const text = 'the quick brown fox jumps over the lazy dog'
  for (const [nth, word] of text.split(/\b/).entries()) {
    unread.append(Buffer.from(word))
    taken.push(unread.take(nth % 7))
  }
  expect(Buffer.concat([...taken, unread.take()]).toString()).toBe(text)
  expect(unread.bytes).toHaveLength(0)
})

it('does not copy the start of a gRPC message again for each later byte', async () => {
  const start = Buffer.alloc(5 + 980_000)
  start.writeUInt32BE(1_000_000, 1)
  async function* chunks() {
    yield start
    for (let nth = 0; nth < 20_000; nth++) yield Buffer.of(1)
  }
  const startedMs = cpuMs()
  const [message] = await Array.fromAsync(messages(chunks()))
  expect(cpuMs() - startedMs).toBeLessThan(1_000)
  expect(message).toHaveLength(1_000_000)
})
