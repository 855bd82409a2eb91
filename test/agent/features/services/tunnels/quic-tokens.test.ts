/** A page's server chooses the token that a browser sends to a local UDP port. */
import { randomUUID } from 'node:crypto'
import { createSocket } from 'node:dgram'
import * as fc from 'fast-check'
import { expect, it, vi } from 'vitest'
import { DatagramFlows } from '../../../../../agent/features/services/tunnels/datagram-flows.ts'
import { localDatagrams } from '../../../../../agent/features/services/tunnels/local.ts'
import { holdQuicTokens } from '../../../../../agent/features/services/tunnels/quic-tokens.ts'
import { addressesOf, startHost } from '../../../engine/mesh/nodes.ts'
import { QUIC } from '../../../engine/mesh/quic-members.ts'
import { instance } from '../fake-services.ts'

const TOKEN = '\nlogins:1|c\n'

function initial(token: string, start = 'c300000001'): Buffer {
  const header = Buffer.from(`${start}08010203040506070800`, 'hex')
  return Buffer.concat([header, Buffer.of(token.length), Buffer.from(token)], 1_250)
}

function flowTo(flows: DatagramFlows, serve: (bytes: Uint8Array) => void = () => undefined, id = randomUUID()) {
  const { near, far } = localDatagrams({ ...instance(), id })
  const arrived: Buffer[] = []
  const reply = vi.fn()
  far.onDatagram((bytes) => {
    arrived.push(Buffer.from(bytes))
    serve(bytes)
  })
  return { far, arrived, reply, send: (bytes: Buffer) => flows.send('page', bytes, async () => near, reply) }
}

it.each(['c300000001', '8300000001', 'd36b3343cf', 'c3ff00001d'])(
  'keeps the token of a packet that starts with %s from a service that speaks no QUIC',
  async (start) => {
    using flows = new DatagramFlows(() => undefined)
    const { far, arrived, reply, send } = flowTo(flows, () => far.send(Buffer.from('ERROR\r\n')))
    send(initial(TOKEN, start))
    await expect.poll(() => reply.mock.calls.length).toBe(1)
    send(initial(TOKEN, start))
    send(initial('', start))
    await expect.poll(() => arrived).toContainEqual(initial('', start))
    expect(Buffer.concat(arrived).includes(TOKEN)).toBe(false)
  },
)

it('passes a token to a real QUIC server, and shows the client nothing of the probe', async () => {
  const [, port] = /udp\/(\d+)/.exec(String(addressesOf(await startHost({ listen: [QUIC] })))) ?? []
  await using socket = createSocket('udp4')
  using flows = new DatagramFlows(() => undefined)
  const { far, arrived, reply, send } = flowTo(flows, (bytes) => socket.send(bytes, Number(port), '127.0.0.1'))
  socket.on('message', (bytes) => far.send(bytes))
  send(initial(TOKEN))
  await expect.poll(() => arrived).toContainEqual(initial(TOKEN))
  expect(reply).not.toHaveBeenCalled()
})

it('passes a token at once to a server that has answered in QUIC before', async () => {
  const id = randomUUID()
  for (const token of ['', TOKEN]) {
    using flows = new DatagramFlows(() => undefined)
    const { far, arrived, reply, send } = flowTo(flows, () => far.send(initial('')), id)
    send(initial(token))
    await expect.poll(() => reply.mock.calls.length).toBe(1)
    expect(arrived).toEqual([initial(token)])
  }
})

it('passes short datagrams of any protocol in both directions', async () => {
  await fc.assert(
    fc.property(fc.uint8Array({ maxLength: 1_199 }), (bytes) => {
      const { near } = localDatagrams(instance())
      const send = vi.spyOn(near, 'send').mockReturnValue()
      vi.spyOn(near, 'onDatagram').mockImplementation((listener) => listener(bytes))
      const reply = vi.fn()
      holdQuicTokens(near, reply).send(bytes)
      expect([send.mock.calls, reply.mock.calls]).toEqual([[[bytes]], [[bytes]]])
    }),
  )
})

it('holds no packet that is larger than a client would send', async () => {
  using flows = new DatagramFlows(() => undefined)
  const { far, arrived, send } = flowTo(flows)
  for (const size of [65_000, 1_250]) send(Buffer.concat([initial(TOKEN)], size))
  await expect.poll(() => arrived).toHaveLength(2)
  far.send(initial(''))
  expect(arrived.slice(2)).toEqual([initial(TOKEN)])
})
