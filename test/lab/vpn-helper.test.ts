/** The helper for the VPN, alone in a network namespace, with rules that nft refuses or never finishes. */
import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { connect } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, onTestFinished, test } from 'vitest'
import { connectNet } from '../../agent/vpn/net/client.ts'
import { WANTED_VALUES_MAX, type Wanted } from '../../agent/vpn/net/wanted.ts'
import { needs } from '../needs.ts'
import { soon } from '../waiting.ts'

const MAIN = join(import.meta.dirname, '../../agent/main.ts')
const [ENDLESS, REFUSED] = ['240.6.6.6', '240.7.7.7']
const NFT = `#!/bin/sh
PATH=\${PATH#*:}
[ "$1" = -f ] || exec nft "$@"
rules=$(cat)
case $rules in *${ENDLESS}*) echo $$ >"$0.pid"; exec sleep 100;; *${REFUSED}*) exit 1;; esac
echo "$rules" | nft "$@"`

const granting = (address: string): Wanted => ({
  privateKey: Buffer.alloc(32, 1).toString('base64'),
  probePort: 64_999,
  node: '1'.repeat(64),
  networks: ['2'.repeat(64)],
  peers: [],
  uses: ['exit'],
  offers: [],
  input: [{ from: [address], ports: { ping: true, tcp: [], udp: [] } }],
  forward: [],
  denied: [{ from: [address], to: '10.0.0.0/8' }],
  guests: [],
  holes: [],
  circuits: [],
})

/** With a saved state, it resolves when nft hangs. */
async function start(saved?: Wanted) {
  const directory = mkdtempSync(join(tmpdir(), 'vpn-helper-'))
  const path = (name: string) => join(directory, name)
  const read = (name: string) => readFileSync(path(name), 'utf8').trim()
  writeFileSync(path('nft'), NFT, { mode: 0o755 })
  writeFileSync(path('allow'), 'use exit\n')
  if (saved) writeFileSync(path('wanted.json'), JSON.stringify({ wanted: saved, forwarding: [] }))
  const words = ['--net', process.execPath, MAIN, 'serve-vpn', directory, directory, path('allow'), path('socket')]
  const child = spawn('unshare', words, { env: { PATH: `${directory}:${process.env.PATH}` }, stdio: 'ignore' })
  const exited = once(child, 'exit')
  onTestFinished(async () => {
    child.kill()
    await exited
    rmSync(directory, { recursive: true })
  })
  const net = connectNet(path('socket'), soon())
  await expect.poll(() => (saved ? read('nft.pid') : net.status())).toBeTruthy()
  const routes = () =>
    String(execFileSync('nsenter', ['-n', '-t', `${child.pid}`, 'ip', 'route', 'show', 'table', 'all']))
  return { child, net, path, read, routes }
}

/** Sends a call without its last byte, a space. */
async function park(path: string, call: string, body: unknown) {
  const [socket, text] = [connect(path).on('error', () => {}), JSON.stringify(body)]
  const head = `POST ${call} HTTP/1.1\r\nHost: h\r\nContent-Length: ${text.length + 1}\r\n\r\n`
  onTestFinished(() => void socket.destroy())
  await new Promise((resolve) => socket.write(head + text, resolve))
  return socket
}

describe('the helper for the VPN', needs('namespaces', 'wireguard'), () => {
  test('clears a saved state that it cannot finish, and blocks the internet until then', async () => {
    const { net, path, routes } = await start(granting(ENDLESS))
    expect(routes()).toContain('unreachable default')
    await net.clear()
    expect([routes(), existsSync(path('wanted.json'))]).toEqual(['', false])
  })

  test('clears although calls are parked, and does not act on them afterwards', async () => {
    const { net, path, routes } = await start()
    for (let count = 0; count < 40; count++) await park(path('socket'), '/clear', null)
    const late = await park(path('socket'), '/want', granting(REFUSED))
    await net.clear()
    late.write(' ')
    expect(String(await once(late, 'data'))).toContain('a later call')
    expect(routes()).toBe('')
  })

  test('counts the values of a request before it checks them', async () => {
    const { net } = await start()
    const uses = Array<string>(WANTED_VALUES_MAX).fill('')
    await expect(net.want({ ...granting(REFUSED), uses })).rejects.toMatchObject({ code: 'limit' })
  })

  test('leaves no nft behind when it is stopped', async () => {
    const { child, read } = await start(granting(ENDLESS))
    child.kill()
    await expect.poll(() => existsSync(`/proc/${read('nft.pid')}/exe`)).toBe(false)
  })

  test('saves the exit of a state that failed, but not its rules', async () => {
    const { net, read } = await start()
    await expect(net.want(granting(REFUSED))).rejects.toThrow('nft failed')
    expect(JSON.parse(read('wanted.json'))).toMatchObject({ wanted: { uses: ['exit'], input: [], denied: [] } })
  })
})
