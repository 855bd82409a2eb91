/** Real clients' hellos: the protection of services ends if a browser is no longer recognised. */
import { once } from 'node:events'
import { type AddressInfo, createServer, type Socket } from 'node:net'
import { connect } from 'node:tls'
import { expect, it } from 'vitest'
import { readClientHello } from '../../../../../agent/features/services/browser/client-hello.ts'
import { launchBrowser } from '../../../../support/browser.ts'
import { openInFirefox } from '../../../../support/firefox.ts'
import { needs } from '../../../../support/needs.ts'

async function helloFrom(start: (port: number) => void) {
  const server = createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  start((server.address() as AddressInfo).port)
  const [socket] = (await once(server, 'connection')) as [Socket]
  server.close()
  const [bytes] = await once(socket, 'data')
  socket.destroy()
  return readClientHello(bytes)
}

it('recognises Chromium', needs('chromium'), async () => {
  await using browser = await launchBrowser()
  const page = await browser.newPage()
  const hello = await helloFrom((port) => void page.goto(`https://a.localhost:${port}`).catch(() => undefined))
  expect(hello).toEqual({ serverName: 'a.localhost', browser: 'other' })
})

it('recognises Firefox, which sends no name to an IP address', needs('firefox'), async () => {
  const hello = await helloFrom((port) => openInFirefox(`https://127.0.0.1:${port}`))
  expect(hello).toEqual({ serverName: '', browser: 'firefox' })
})

it('does not take OpenSSL for a browser', async () => {
  const hello = await helloFrom((port) => connect(port, '127.0.0.1', { servername: 'db' }).on('error', () => undefined))
  expect(hello).toEqual({ serverName: 'db' })
})
