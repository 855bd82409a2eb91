/** What each field of a listener's policy does. */
import { once } from 'node:events'
import { connect, createServer, type Socket } from 'node:net'
import { pino } from 'pino'
import { expect, it, onTestFinished, vi } from 'vitest'
import * as runUser from '../../../../agent/linux/run-user.ts'
import { ConnectionLimit } from '../../../../agent/tools/http/connection-limit.ts'
import { type ListenPolicy, listen } from '../../../../agent/tools/http/listener.ts'
import { freePort } from '../../../support/agents.ts'

const host = '127.0.0.1'
const OTHER_HOST = '127.63.0.10'

async function start(policy: Partial<ListenPolicy> = {}) {
  const listener = await listen({
    address: { host, port: 0 },
    ownership: 'plain',
    callers: 'users',
    connections: new ConnectionLimit(8),
    serve: (socket) => void socket.resume().end('served'),
    refuse: (socket, error) => void socket.resume().end((error as Error).message),
    onError: () => undefined,
    log: pino({ level: 'silent' }),
    ...policy,
  })
  onTestFinished(() => listener.close())
  return listener
}

async function answerAt(place: { host: string; port: number }): Promise<string> {
  return (await connect(place).toArray()).join('')
}

async function bindAt(place: { host: string; port: number }): Promise<void> {
  await using server = createServer()
  await once(server.listen(place), 'listening')
}

it.each([
  ['users', 'Podman and its containers may not'],
  ['users-or-gone', 'Podman and its containers may not'],
  ['anyone', 'served'],
] as const)('for callers %s, serves a local user, and answers Podman’s user with "%s"', async (callers, answer) => {
  const { address } = await start({ callers })
  expect(await answerAt(address)).toBe('served')
  const uid = process.getuid?.() ?? 0
  using _podman = vi.spyOn(runUser, 'containerUids').mockReturnValue([[uid, uid]])
  expect(await answerAt(address)).toContain(answer)
})

it('refuses a connection for which serving fails', async () => {
  const { address } = await start({ serve: () => Promise.reject(new Error('no such service')) })
  expect(await answerAt(address)).toBe('no such service')
})

it('counts the connections of several listeners against one limit', async () => {
  const served: Socket[] = []
  const shared = { connections: new ConnectionLimit(1), serve: (socket: Socket) => void served.push(socket.resume()) }
  for (const { address } of [await start(shared), await start(shared)]) {
    const before = served.length
    const client = connect(address).on('error', () => undefined)
    onTestFinished(() => void served.at(-1)?.destroy())
    onTestFinished(() => void client.destroy())
    await expect.poll(() => served.length).toBe(before + 1)
  }
  expect(served.map(({ destroyed }) => destroyed)).toEqual([true, false])
})

it('holds a guarded port at other addresses until it is closed, and a plain one not at all', async () => {
  const guarded = await start({ ownership: 'guarded', address: { host, port: await freePort() } })
  const elsewhere = { ...guarded.address, host: OTHER_HOST }
  await expect(bindAt(elsewhere)).rejects.toMatchObject({ code: 'EADDRINUSE' })
  await guarded.close()
  await start({ address: guarded.address })
  await bindAt(elsewhere)
})

it.each(['plain', 'guarded', 'exclusive'] as const)(
  'fails for a port that is taken, if it is %s',
  async (ownership) => {
    const { address } = await start()
    await expect(start({ address, ownership })).rejects.toMatchObject({ code: 'EADDRINUSE' })
    expect(await answerAt(address)).toBe('served')
  },
)

it('answers on ::1 only if its policy says so', async () => {
  const both = await start({ isOnIpv6Too: true })
  expect(await answerAt({ ...both.address, host: '::1' })).toBe('served')
  expect([both.hasIpv6, (await start()).hasIpv6]).toEqual([true, false])
})
