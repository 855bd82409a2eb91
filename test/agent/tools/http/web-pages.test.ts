/** What a web page can do to the loopback server and to a forward in real browsers: nothing, in any way that pages have of sending requests. */
import { execFile, spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtempSync, rmSync } from 'node:fs'
import { createServer } from 'node:http'
import { type AddressInfo, connect } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { promisify } from 'node:util'
import { pino } from 'pino'
import { chromium } from 'playwright-core'
import { beforeEach, expect, it } from 'vitest'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { QUIET_MS } from '../../../../agent/features/services/browser/link-page.ts'
import { ForwardedPorts } from '../../../../agent/features/services/tunnels/forwarded-ports.ts'
import { Forward } from '../../../../agent/features/services/tunnels/forwards.ts'
import { HttpServer, refuseBrowsers } from '../../../../agent/tools/http/server.ts'
import { openInFirefox } from '../../../support/firefox.ts'
import { needs } from '../../../support/needs.ts'

const QUIET = ['gpu', 'quic', 'background-networking', 'component-update', 'sync'].map((what) => `--disable-${what}`)
/** A name of the page's owner, which leads to this machine now (DNS rebinding). */
const REBOUND = 'rebound.example'
/** What somebody published, and a browser takes for a page. */
const PUBLISHED = '<p>published</p><script>fetch("/post", { method: "POST" })</script>'

const LOGIN = '<form method="POST" action="/session"></form><script>document.forms[0].submit()</script>'
/** Browsers fetch an app's manifest like this. */
const WITHOUT_COOKIES = '<script>fetch("/manifest", { credentials: "omit" })</script>'
/** Reports to the site in the fragment, then saves. */
const ANALYTICS = `<script type="module">
  await fetch(location.hash.slice(1), { method: 'POST', body: 'view', mode: 'no-cors', credentials: 'include' }).catch(() => {})
  await fetch('/fetched', { method: 'POST', body: 'x' })
  await fetch('/json', { method: 'POST', body: '1', mode: 'same-origin', headers: { 'content-type': 'application/json' } })
  const request = new XMLHttpRequest()
  request.open('POST', '/xhr')
  request.send(new FormData())
</script>`
const PAGES: Record<string, string> = {
  '/login': LOGIN,
  '/app': WITHOUT_COOKIES,
  '/tracked': ANALYTICS,
  '/styled': '<link rel=stylesheet href=/own.css><p style="mask: url(/own.png)">a',
}

let stack: AsyncDisposableStack
let agent: HttpServer
/** Every request that came, as `GET /path 200`. */
let came: string[]
let refused: string[]

beforeEach(async () => {
  stack = new AsyncDisposableStack()
  came = []
  refused = []
  const register: Parameters<typeof HttpServer.start>[1] = (app) => {
    app.addHook(
      'onResponse',
      async ({ method, url }, { statusCode }) => void came.push(`${method} ${url} ${statusCode}`),
    )
    refuseBrowsers(app, '/v2/')
    app.get('/v2/*', () => 'downloaded')
    app.get('/published', (_request, reply) => reply.type('text/html').send(PUBLISHED))
    app.route({ method: ['GET', 'POST', 'PUT'], url: '/*', handler: () => 'served' })
  }
  agent = stack.use(await HttpServer.start({ host: '127.0.0.1', port: 0 }, register, pino({ level: 'silent' })))
  return () => stack.disposeAsync()
})

function browserArguments(url: string): string[] {
  const profile = mkdtempSync(join(tmpdir(), 'undernet-browser-'))
  stack.defer(() => rmSync(profile, { recursive: true, force: true, maxRetries: 5 }))
  const resolved = `--host-resolver-rules=MAP ${REBOUND} 127.0.0.1, MAP hop.example 127.0.0.9, MAP *.internal 127.0.0.1`
  return ['--headless', '--no-sandbox', '--no-first-run', ...QUIET, resolved, `--user-data-dir=${profile}`, url]
}

/** Sends requests in all ways, one after the other, then tells its own server. */
function hostilePage(target: string): string {
  return `<!doctype html><body><iframe name="frame"></iframe><script>
    const target = '${target}'
    const send = (path, how) => fetch(target + path, { mode: 'no-cors', ...how }).catch(() => undefined)
    const load = (name, path, from = target) => new Promise((done) =>
      document.body.append(Object.assign(document.createElement(name), { referrerPolicy: 'no-referrer', onload: done, onerror: done, src: from + path })))
    const submit = () => new Promise((done) => {
      const form = Object.assign(document.createElement('form'), { action: target + '/form', method: 'POST', enctype: 'text/plain', target: 'frame' })
      document.querySelector('iframe').onload = done
      document.body.append(form)
      form.submit()
    })
    const upgrade = () => new Promise((done) => { new WebSocket(target.replace('http', 'ws') + '/websocket').onclose = done })
    ;(async () => {
      await send('/fetch')
      await send('/post', { method: 'POST', body: 'x' })
      await send('/put', { method: 'PUT', mode: 'cors', body: 'x' })
      await load('img', '/img')
      await load('script', '/script')
      await load('iframe', '/iframe')
      await submit()
      await upgrade()
      // With this base and a redirect, the Origin is null and the Referer is local.
      const base = document.head.appendChild(Object.assign(document.createElement('base'), { href: 'http://localhost/' }))
      const forged = location.origin.replace('127.0.0.9', 'hop.example') + '/go/' + target + '/import'
      await new Promise((done) => {
        window.imported = done
        document.body.append(Object.assign(document.createElement('script'), { text: 'import("' + forged + '").then(imported, imported)' }))
      })
      base.remove()
      document.head.append(Object.assign(document.createElement('meta'), { name: 'referrer', content: 'no-referrer' }))
      await submit()
      await load('iframe', '/rebound', target.replace(new URL(target).hostname, '${REBOUND}'))
      const rules = JSON.stringify({ prefetch: [{ urls: [target + '/prefetch'] }] })
      document.body.append(Object.assign(document.createElement('script'), { type: 'speculationrules', text: rules }))
      await fetch('/done', { method: 'POST' })
    })()
  </script>`
}

async function visitHostilePage(target: string): Promise<void> {
  const done = Promise.withResolvers<void>()
  const site = createServer((request, response) => {
    if (request.method === 'POST') done.resolve()
    if (request.url?.startsWith('/go/'))
      return void response.writeHead(307, { location: request.url.slice(4), 'access-control-allow-origin': '*' }).end()
    response.setHeader('content-type', 'text/html').end(request.url === '/' ? hostilePage(target) : '')
  }).listen(0, '127.0.0.9')
  await once(site, 'listening')
  stack.defer(() => {
    site.close()
    site.closeAllConnections()
  })
  const url = `http://127.0.0.9:${(site.address() as AddressInfo).port}/`
  // Headless, it stays only while somebody could control it.
  const browser = spawn('chromium', ['--remote-debugging-port=0', ...browserArguments(url)], { stdio: 'ignore' })
  const ended = once(browser, 'exit')
  stack.defer(async () => {
    browser.kill()
    await ended
  })
  await Promise.race([done.promise, ended.then(() => Promise.reject(new Error('the browser ended')))])
}

/** The URL of another site, which redirects every request. */
async function redirectingTo(location: string): Promise<string> {
  const site = createServer((_request, response) => response.writeHead(307, { location }).end()).listen(0, '127.0.0.9')
  await once(site, 'listening')
  stack.defer(() => void site.close())
  return `http://127.0.0.9:${(site.address() as AddressInfo).port}/`
}

/** A forward to an app that trusts whoever connects. Resolves to its port. */
async function forwardToApp(service = 'web', isIsolated = false): Promise<number> {
  const app = createServer(({ method, url = '', headers }, response) => {
    if (url.startsWith('/go/'))
      return void response.writeHead(302, { location: url.slice(4), 'set-cookie': 'secret=1; Path=/' }).end()
    came.push(`${method} ${url}${headers.cookie?.includes('secret') ? ' with the secret' : ''}`)
    response.setHeader('set-cookie', 'lang=en').setHeader('referrer-policy', 'no-referrer')
    response.setHeader('content-type', 'text/html').end(PAGES[url])
  }).listen(0, '127.0.0.1')
  await once(app, 'listening')
  stack.defer(() => void app.close())
  const forward = await Forward.start({
    name: `${service}.home`,
    isIsolated,
    defaultNetwork: () => 'home',
    host: '127.0.0.1',
    port: 0,
    isSticky: false,
    webHosts: [],
    forwarded: new ForwardedPorts(openDatabase(':memory:'), pino({ level: 'silent' })),
    self: 'me',
    services: { resolve: () => ({ network: 'home', service, instances: [] }) },
    dialer: {
      open: async () => connect((app.address() as AddressInfo).port, '127.0.0.1').on('error', () => undefined),
      openDatagrams: () => Promise.reject(new Error('no datagrams')),
    },
    onRefused: ({ message }) => refused.push(message),
    log: pino({ level: 'silent' }),
  })
  return stack.use(forward).address.port
}

it('lets no request of a web page through a forward', needs('chromium'), async () => {
  const url = `http://127.0.0.1:${await forwardToApp()}`
  await visitHostilePage(url)
  await promisify(execFile)('chromium', ['--dump-dom', ...browserArguments(`${url}/typed`)])
  expect(came.filter((line) => !line.includes('favicon'))).toEqual(['GET /typed'])
})

it.each(['web.home.internal', '0.0.0.0'])(
  'lets no request of a web page reach a service at %s',
  needs('chromium'),
  async (host) => {
    await visitHostilePage(`http://${host}:${await forwardToApp()}`)
    expect(came.filter((line) => line !== 'GET /prefetch')).toEqual([])
  },
)

/** The URL of another site, which sends its visitors to the address in its query. */
async function linkingSite(referrer: string): Promise<string> {
  const site = createServer(({ url = '' }, response) => {
    const link = JSON.stringify(decodeURIComponent(url.slice(2)))
    response.writeHead(200, { 'content-type': 'text/html', 'referrer-policy': referrer })
    response.end(`<script>location = ${link}</script>`)
  }).listen(0, '127.0.0.9')
  await once(site, 'listening')
  stack.defer(() => site.close().closeAllConnections())
  return `http://127.0.0.9:${(site.address() as AddressInfo).port}/?`
}

it('follows a link from another site only once the user has confirmed it', needs('chromium'), async () => {
  const args = [...QUIET, '--host-resolver-rules=MAP *.internal 127.0.0.1']
  const page = await stack.use(await chromium.launch({ executablePath: '/usr/bin/chromium', args })).newPage()
  const port = await forwardToApp()
  for (const host of ['web.home.internal', 'web.home.localhost', '127.0.0.1'])
    for (const referrer of ['origin', 'no-referrer']) {
      const link = `http://${host}:${port}/a/linked?b#key`
      await page.goto(`http://${host}:${port}/typed`)
      await page.goto((await linkingSite(referrer)) + encodeURIComponent(link), { waitUntil: 'commit' })
      await page.getByText('Another site has sent you').waitFor()
      expect(came.splice(0).filter((line) => !line.includes('favicon'))).toEqual(['GET /typed'])
      await page.waitForLoadState()
      const hasty =
        "dispatchEvent(new Event('focus')); document.links[0].dispatchEvent(new MouseEvent('click', { bubbles: true, cancelable: true }))"
      expect(await page.evaluate(hasty)).toBe(false)
      await expect.poll(() => page.evaluate('performance.now() - since')).toBeGreaterThan(QUIET_MS)
      await page.getByRole('link', { name: 'Continue' }).click()
      await expect.poll(() => came).toContain('GET /a/linked?b')
      await page.waitForURL(link)
      came = []
    }
})

it('gives an app that the agent opened no cookies of other apps on 127.0.0.1', needs('chromium'), async () => {
  const [other, opened] = [await forwardToApp('admin'), await forwardToApp('web', true)]
  const url = `http://127.0.0.1:${other}/go/http://127.0.0.1:${opened}/page`
  await promisify(execFile)('chromium', ['--dump-dom', ...browserArguments(url)])
  expect(came.filter((line) => !line.includes('favicon'))).toEqual(['GET /page'])
})

it("passes an app's own form, though it hides its origin", needs('chromium'), async () => {
  const url = `http://web.home.internal:${await forwardToApp()}/login`
  await promisify(execFile)('chromium', ['--dump-dom', '--virtual-time-budget=10000', ...browserArguments(url)])
  expect(came.filter((line) => !line.includes('favicon'))).toEqual(['GET /login', 'POST /session'])
})

it.each(['web.home.internal', 'web.home.localhost', '127.0.0.1'])(
  "lets no other site redirect an app's POST back to it at %s",
  needs('chromium'),
  async (host) => {
    const app = `http://${host}:${await forwardToApp()}`
    const url = `${app}/tracked#${await redirectingTo(`${app}/delete`)}`
    await promisify(execFile)('chromium', ['--dump-dom', '--virtual-time-budget=10000', ...browserArguments(url)])
    expect(came.filter((line) => line.startsWith('POST'))).toEqual(['POST /fetched', 'POST /json', 'POST /xhr'])
    expect(refused).toHaveLength(1)
  },
)

it('says how to serve a request with neither cookies nor a referrer', needs('chromium'), async () => {
  const visit = (url: string) =>
    promisify(execFile)('chromium', ['--dump-dom', '--virtual-time-budget=10000', ...browserArguments(url)])
  await visit(`http://web.home.internal:${await forwardToApp()}/app`)
  expect(refused).toEqual([expect.stringContaining('`agent open web.home.internal`')])
  await visit(`http://web.home.localhost:${await forwardToApp('web', true)}/app`)
  expect(came.filter((line) => !line.includes('favicon'))).toEqual(['GET /app', 'GET /app', 'GET /manifest'])
})

it('refuses every request of a web page', needs('chromium'), async () => {
  await visitHostilePage(agent.url)
  await expect.poll(() => came.join()).toContain('/prefetch')
  // Browsers ask a second time after a 421.
  expect([...new Set(came)]).toEqual([
    'GET /fetch 403',
    'POST /post 403',
    'OPTIONS /put 403',
    'GET /img 403',
    'GET /script 403',
    'GET /iframe 403',
    'POST /form 403',
    'GET /websocket 403',
    'GET /import 403',
    'GET /rebound 421',
    'GET /prefetch 403',
  ])
})

it('downloads nothing for a link that was redirected to the registry', needs('chromium'), async () => {
  const link = await redirectingTo(`${agent.url}/v2/mirror/x/blobs/1`)
  await promisify(execFile)('chromium', ['--dump-dom', ...browserArguments(link)])
  expect(came.filter((line) => !line.includes('favicon'))).toEqual(['GET /v2/mirror/x/blobs/1 403'])
})

it('serves a person who types the address, and runs nothing that it serves', needs('chromium'), async () => {
  const { stdout } = await promisify(execFile)('chromium', [
    '--dump-dom',
    ...browserArguments(`${agent.url}/published`),
  ])
  expect(stdout).toContain('<p>published</p>')
  expect(came.filter((line) => !line.includes('favicon'))).toEqual(['GET /published 200'])
})

it('serves nothing to a stylesheet that a page has forged, but serves the app’s own', needs('firefox'), async () => {
  const app = `http://127.0.0.1:${await forwardToApp()}`
  const done = Promise.withResolvers<void>()
  const sheets = {
    [`${agent.url}/fake`]: '@import "/import";',
    [`${app}/fake`]: '@import "/import"; p { mask: url(/mask) }',
    'http://127.0.0.1:2000/fake': `@import "${app}/sibling";`,
  }
  const xslt = `<x:stylesheet version="1.0" xmlns:x="http://www.w3.org/1999/XSL/Transform"><x:import href="/xslt"/></x:stylesheet>`
  const worker = `onactivate = (event) => event.waitUntil(clients.claim())
    onfetch = (event) => {
      const sheet = ${JSON.stringify(sheets)}[event.request.url]
      if (sheet) event.respondWith(new Response(sheet, { headers: { 'content-type': 'text/css' } }))
      if (event.request.url.endsWith('.xsl')) event.respondWith(new Response('${xslt}', { headers: { 'content-type': 'text/xml' } }))
    }`
  const pages: Record<string, string> = {
    '/worker': worker,
    '/': `<script>navigator.serviceWorker.oncontrollerchange = () => { location = '/attack' }; navigator.serviceWorker.register('/worker')</script>`,
    '/attack': `${Object.keys(sheets)
      .map((url) => `<link rel=stylesheet href=${url}>`)
      .join('')}<p>a</p><iframe src=/xml></iframe>
      <script>document.body.offsetWidth; onload = () => fetch('/done')</script>`,
    '/xml': `<?xml version="1.0"?><?xml-stylesheet type="text/xsl" href="${app}/fake.xsl"?><a/>`,
  }
  const site = createServer(({ url = '' }, response) => {
    if (url === '/done') done.resolve()
    const type = { '/worker': 'text/javascript', '/xml': 'text/xml' }[url] ?? 'text/html'
    response.setHeader('content-type', type).end(pages[url])
  }).listen(0, '127.0.0.9')
  await once(site, 'listening')
  stack.defer(() => site.close().closeAllConnections())
  openInFirefox(`http://127.0.0.9:${(site.address() as AddressInfo).port}/`)
  await done.promise
  openInFirefox(`${app}/styled`)
  await expect
    .poll(() => new Set(came.filter((line) => !line.includes('favicon'))))
    .toEqual(new Set(['GET /import 403', 'GET /styled', 'GET /own.css', 'GET /own.png']))
})
