/** The dashboard in a real Chromium, against three real agents with containers and volumes: every action, on a phone and on a desktop. */
import { once } from 'node:events'
import { writeFileSync } from 'node:fs'
import { get } from 'node:http'
import { gzipSync } from 'node:zlib'
import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Change, Link, Share } from '../../../agent/features/dashboard/schemas.ts'
import type { InvitationList } from '../../../agent/features/network-admin/schemas.ts'
import type { ForwardEvent } from '../../../agent/features/services/schemas.ts'
import { whenInstances } from '../../cluster/apps/run-lab.ts'
import { findsNamed, joinWith, membersOf, publish, refuses, says } from '../../cluster/members.ts'
import { pattern } from '../../protocols/pieces/pattern.ts'
import { freePort, type RealAgent, until } from '../../support/agents.ts'
import { Dashboard, launchBrowser } from '../../support/browser.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { connectAs, NOBODY } from '../../support/users.ts'
import { webServer } from '../../support/web-server.ts'
import { openVolumeAppLab, type VolumeAppLab } from '../volume-app-lab.ts'

const MIB = 2 ** 20
const MARKUP = '<img src=x onerror=alert(1)><b>bold'
const RIGHT_TO_LEFT = '\u202e'
/** Prints markup, a direction override, a terminal's escape and 10,000 letters, and then serves. */
const APP = `printf '%s\\n' '${MARKUP}' 'photo${RIGHT_TO_LEFT}gpj.exe' '\x1b[31mred' ${'w'.repeat(10_000)}; trap exit TERM; httpd -f -p 8080 -h /www & wait`

describe('the dashboard', needs('chromium', 'btrfs', 'rootless podman'), () => {
  const stack = new AsyncDisposableStack()
  let machines: VolumeAppLab
  let laptop: RealAgent
  let nas: RealAgent
  let pi: RealAgent
  let browser: Browser
  let origin: string
  let webPort: number

  beforeAll(async () => {
    machines = stack.use(await openVolumeAppLab({ UNDERNET_UPLOAD_RATE: '2MiB' }))
    ;[laptop, nas, pi] = [machines.laptop, machines.nas.agent, machines.pi.agent]
    origin = (await laptop.status()).http ?? ''
    webPort = await freePort()
    const web = webServer().listen(webPort, '127.0.0.1')
    stack.defer(() => web.close().closeAllConnections())
    const { lab } = machines
    browser = stack.use(await launchBrowser())
    await says(nas, 'volume', 'create', 'pages', '--copies', '1')
    await pushBusybox(nas, 'home/team/app:1')
    await Promise.all([
      says(
        nas,
        'run',
        '--image',
        'team/app:1',
        '--name',
        'wiki',
        '--node',
        'nas',
        '--offer',
        '8080',
        '--volume',
        'pages:/data',
        '--',
        'sh',
        '-c',
        APP,
      ),
      pi.client.post('services', { name: 'photos', port: webPort }),
      publish(lab, pi, 'taxes-2026.pdf', 'numbers'),
    ])
  })
  afterAll(() => stack.disposeAsync())

  /** A file that nas and pi both have, and that takes a while to download. */
  async function publishFilm(name: string, seed: number): Promise<void> {
    const path = machines.lab.path(name)
    writeFileSync(path, pattern(120 * MIB, seed))
    await nas.json('publish', path)
    await pi.json('publish', path)
    const both = async () => (await laptop.run('show', `nas/${name}`)).stdout.includes('pi')
    await until(both, { what: `both have ${name}` })
  }

  const api = (
    path: string,
    token: string,
    init: { method?: string; body?: string; headers?: Record<string, string> } = {},
    at = origin,
  ) =>
    fetch(`${at}/dashboard/${path}`, {
      ...init,
      headers: { authorization: `Bearer ${token}`, 'content-type': 'application/json', ...init.headers },
    })
  const newCode = async () => (await laptop.client.post<Link>('dashboard/links', {})).code
  const newSession = async () =>
    ((await (await api('session', await newCode(), { method: 'POST' })).json()) as { token: string }).token

  it('shows a busy network, in light and dark, from a phone to a 4K screen', async () => {
    await publishFilm('holiday.mkv', 1)
    await using dashboard = await Dashboard.open(browser, laptop)
    const { page } = dashboard
    await dashboard.shows('Only this machine has the root key of home')
    await dashboard.press('Save a copy')
    await dashboard.shows('agent network export-root home')
    await dashboard.press('Close')
    await laptop.client.post('networks/home/root/export', {})
    await dashboard.shows('All is well 3 machines, 3 online')
    const stop = new AbortController()
    const getting = Array.fromAsync(laptop.client.events('fetch', { ref: 'nas/holiday.mkv' }, stop.signal)).catch(
      () => {},
    )
    for (const name of ['nas', 'pi'])
      await dashboard.shows(new RegExp(`^${name} [\\d.]+ .iB/s`), dashboard.block('Transfers'))
    await dashboard.shows(/on (nas, pi|pi, nas)|laptop \(part\)/, dashboard.block('Shared'))
    await dashboard.shows('1 of 1 copies', dashboard.block('Volumes'))
    expect(page.url()).toBe(`${origin}/`)
    expect((await dashboard.screenshot('readme', false)).byteLength).toBeLessThan(200_000)
    for (const [width, height] of [
      [1440, 900],
      [360, 740],
      [3840, 2160],
    ] as const) {
      await page.setViewportSize({ width, height })
      for (const colorScheme of ['dark', 'light'] as const) {
        await page.emulateMedia({ colorScheme })
        await dashboard.screenshot(`${width}-${colorScheme}`)
      }
      if (width < 3840) expect(await dashboard.problems()).toEqual([])
    }
    stop.abort()
    await getting
    expect(dashboard.faults).toEqual([])
  })

  describe.each([
    { width: 1440, colorScheme: 'light' as const },
    { width: 360, colorScheme: 'dark' as const },
  ])('at $width px', ({ width, colorScheme }) => {
    let dashboard: Dashboard
    beforeAll(async () => {
      dashboard = await Dashboard.open(browser, laptop, {
        viewport: { width, height: 800 },
        colorScheme,
        permissions: ['clipboard-read', 'clipboard-write'],
      })
      return async () => {
        expect(dashboard.faults).toEqual([])
        await dashboard[Symbol.asyncDispose]()
      }
    })
    beforeEach(({ onTestFailed }) =>
      onTestFailed(async () => {
        await dashboard.screenshot(`${width}-failed-${Date.now()}`)
        await dashboard.page.reload()
      }),
    )
    const press = (name: string | RegExp) => dashboard.press(name)
    const fill = (label: string, text: string) => dashboard.dialog.getByLabel(label, { exact: true }).fill(text)
    /** The dialog shows all of these, and is accessible. */
    const asks = async (picture: string, ...texts: (string | RegExp)[]) => {
      for (const text of texts) await dashboard.shows(text, dashboard.dialog)
      await dashboard.screenshot(`${width}-${picture}`, false)
      expect(await dashboard.problems()).toEqual([])
    }
    /** The notice shows all of these. */
    const tells = async (...texts: (string | RegExp)[]) => {
      const notice = dashboard.page.getByRole('status').filter({ hasNotText: 'Working…' })
      await texts.reduce((all, hasText) => all.filter({ hasText }), notice).waitFor({ state: 'attached' })
      // It may have timed out meanwhile.
      await dashboard.page.evaluate('document.querySelector(".notice button")?.click()')
    }

    it('adds a machine, and looks at, renames, labels and revokes it', async () => {
      await press('Add machine')
      await press('Cancel the token')
      await tells('The token no longer works.', 'agent invite rm')
      const { invitations } = await laptop.client.get<InvitationList>('invitations')
      expect(invitations.filter(({ state }) => state === 'open')).toEqual([])

      const name = `box${width}`
      const [box] = await Promise.all([
        machines.lab.start({ name, flags: ['--no-open', '--podman', 'off'] }),
        press('Add machine'),
      ])
      await asks('add-machine', /^un1/, 'Waiting for the machine')
      await press('Copy token')
      await joinWith(box, await dashboard.page.evaluate<string>('navigator.clipboard.readText()'))
      await asks('arrived', `${name} is here`)
      await press('Done')

      await dashboard
        .block('Machines')
        .getByRole('button', { name: new RegExp(`^${name} .*direct`) })
        .click()
      await asks('machine', 'agent allow laptop api:read --network home')
      await press('Test connection')
      await asks('ping', `${name} answered in`)
      await press('Close')
      await press(new RegExp(`^${name} `))
      await press('Label')
      await fill('Label', 'room=attic')
      await asks('label', `agent member label ${name} room=attic --network home`)
      await press('Apply')
      await tells(`Changed the labels of ${name}.`)
      await press(new RegExp(`^${name} `))
      await press('Rename')
      await fill('New name', 'nas')
      await press('Rename')
      await dashboard.dialog.getByRole('alert').waitFor()
      await fill('New name', `old${width}`)
      await asks('rename', `agent member rename ${name} old${width}`)
      await press('Rename')
      await tells(`is now called old${width}`)
      await press(new RegExp(`^old${width} `))
      await dashboard.shows('room=attic', dashboard.dialog)
      await press('Revoke')
      await asks('revoke', `Permanently revoke old${width}?`, `agent member revoke ${(await box.status()).peerId}`)
      await press('Revoke')
      await tells(`Revoked old${width}.`)
      const { peerId } = await box.status()
      expect((await membersOf(laptop)).filter((one) => one.peerId === peerId && one.state !== 'revoked')).toEqual([])
      await box.end()

      await dashboard.page.getByLabel('Show the events of').selectOption(name)
      await dashboard.shows(`${name} joined`, dashboard.block('Events'))
      expect(await dashboard.block('Events').getByText('policy').count()).toBe(0)
    })

    it('finds, pins, pauses, cancels, publishes and frees', async () => {
      const film = `film${width}.mkv`
      writeFileSync(machines.lab.path(film), pattern(28 * MIB, width))
      await nas.json('publish', machines.lab.path(film))
      await findsNamed(laptop, film)
      await dashboard.page.keyboard.press('/')
      await dashboard.page.keyboard.type(`film${width}`)
      await until(async () => (await dashboard.block('Shared').getByText('taxes').count()) === 0, {
        what: 'it is filtered',
      })
      await press(`Pin ${film}`)
      await press(`Pause ${film}`)
      await tells(`Paused ${film}.`, 'agent transfers pause')
      await press(`Cancel ${film}`)
      await asks('cancel', 'agent transfers cancel')
      await press('Stop downloading')
      await dashboard.shows(/^cancelled/, dashboard.block('Transfers').getByRole('listitem').filter({ hasText: film }))
      await dashboard.dialog.waitFor({ state: 'hidden' })
      await tells(/cancelled/i)
      await press(`Pin ${film}`)
      await press(`Pause ${film}`)
      await tells('Paused')
      await press(`Resume ${film}`)
      await tells(`This machine now keeps a copy of ${film}.`, 'agent pin baf')
      await dashboard.shows(/on (laptop, nas|nas, laptop)$/, dashboard.block('Shared'))
      await dashboard.shows(film, dashboard.block('Disk'))
      await press(`Unpin ${film}`)
      await tells('agent pin rm')
      // A blob stays while anything has it open, as the page's own look at its holders does for a moment.
      const freed = async () => {
        await press('Free space')
        await dashboard.shows(/agent gc --all|Nothing can be freed/, dashboard.dialog)
        if (await dashboard.dialog.getByText('Nothing can be freed').isVisible()) await press('Close')
        else {
          await asks('free')
          await press(/^Free \d/)
          await tells('Deleted the cached copies.')
        }
        return (await laptop.status()).content.bytes < MIB
      }
      await until(freed, { what: 'the film is freed' })

      await dashboard.page.getByRole('searchbox').fill('')
      await press('Images')
      await press('team/app:1')
      await asks('image', 'agent run --image home/team/app:1')
      await press('Close')
      await press('Files')
      await press('Publish a file')
      const note = `my-note${width}.txt`
      await dashboard.dialog
        .getByLabel('File')
        .setInputFiles(machines.lab.file(`my note${width}.txt`, `from ${width} px`))
      await asks(
        'publish',
        'Only the members of home',
        `agent publish './my note${width}.txt' --name ${note} --network home`,
      )
      await press('Publish')
      await tells(`Published ${note} in home.`)
      await findsNamed(pi, note)
      await press(note)
      await asks('artifact', 'by laptop', 'agent get baf')
      await press('Unpublish')
      await press('Unpublish')
      await tells(`Unpublished ${note}.`)
      await press('All')
    })

    it('offers, opens, explains, drains and removes services', async () => {
      const opening = dashboard.page.context().waitForEvent('page')
      await press('Open photos')
      const opened = await opening
      await opened.getByText('web /').waitFor()
      await opened.close()
      await tells('agent open photos.home.internal')

      await press('Offer a port')
      await dashboard.page.locator(`datalist option[value="${webPort}"]`).waitFor({ state: 'attached' })
      expect(await dashboard.page.locator(`datalist option[value="${new URL(origin).port}"]`).count()).toBe(0)
      const port = await freePort()
      await fill('Name', 'notes')
      await fill('Port', String(port))
      await asks('offer', `agent service add notes ${port} --network home`)
      await press('Offer')
      await tells('notes.home.internal')
      await dashboard.shows(/^notes on laptop is down: \w/, dashboard.page.getByRole('banner'))
      await dashboard.screenshot(`${width}-trouble`, false)
      expect(await dashboard.problems()).toEqual([])
      await press('Why?')
      await asks('why', /: failed$/, 'agent trace notes.home.internal')
      await using _notes = webServer().listen(port, '127.0.0.1')
      await dashboard.shows('All is well')
      await press('Try again')
      await dashboard.shows(/^Connect to the application$/, dashboard.dialog)
      await press('Close')

      await press('notes')
      await asks('service', `laptop:${port} (healthy)`)
      await press('Drain')
      await tells('agent service drain notes --network home')
      await dashboard.shows(/^drained/)
      await press('notes')
      await press('Undo drain')
      await tells('--undo')
      await press('notes')
      await press('Stop offering')
      await press('Stop offering')
      await tells('no longer offers notes')
    })

    it('explains and changes permissions', async () => {
      await dashboard.page.getByLabel('On the machine').selectOption({ label: 'on pi' })
      await press('Use photos: laptop on pi, allowed')
      await asks('explain', /Allowed by grant \d/, "agent policy explain laptop pi 'service:connect photos'")
      await press('Deny everywhere')
      await asks(
        'deny',
        'laptop loses service:connect photos',
        "agent deny laptop 'service:connect photos' --network home",
      )
      await press('Deny')
      await tells('Changed the policy.')
      await press('Use photos: laptop on pi, denied')
      await dashboard.shows('the policy denies', dashboard.dialog)
      await dashboard.page.keyboard.press('Escape')
      await press('Allow me to use photos')
      await press('Allow')
      await tells('Changed the policy.')
      await dashboard.page.getByRole('button', { name: 'Open photos' }).waitFor()
    })

    it('shows an app’s log, harmlessly, restarts it, and saves its volume', async () => {
      await press('Logs wiki')
      await dashboard.shows(/w{1000}\s*$/, dashboard.dialog)
      expect(await dashboard.dialog.getByRole('log').textContent()).toContain(`${MARKUP}\nphotogpj.exe\nred`)
      await asks('logs', 'agent logs wiki --follow')
      await press('Close')
      await press('Restart wiki')
      await asks('restart', 'agent restart wiki --network home')
      const [{ since } = { since: '' }] = await whenInstances(laptop, 'wiki', () => true)
      await press('Restart')
      await tells('Restarted wiki.')
      await whenInstances(
        laptop,
        'wiki',
        ([one]) => one !== undefined && one.since > since && /running|healthy/.test(one.state),
      )
      await press('Stop wiki')
      await press('Stop')
      await tells('Stopped wiki.')
      await press('Start wiki')
      await tells('Started wiki.')
      await press('Save now pages')
      await tells('is on other machines', 'agent volume save pages')
    })
  })

  it('shows members’ text as text, and another member’s state by api:read', async () => {
    const description = `${MARKUP} ${'w'.repeat(900)}`
    await publish(machines.lab, pi, `long-${'w'.repeat(120)}`, 'x', '--description', description)
    await says(laptop, 'allow', 'laptop', 'api:read')
    await using dashboard = await Dashboard.open(browser, laptop, { viewport: { width: 360, height: 740 } })
    await dashboard.press(/^long-w/)
    await dashboard.shows(/^<img src=x.* w+…$/, dashboard.dialog)
    await dashboard.screenshot('360-hostile', false)
    expect(await dashboard.problems()).toEqual([])
    await dashboard.press('Close')
    expect(await dashboard.page.locator('img').count()).toBe(0)
    expect(await dashboard.problems()).toEqual([])
    await dashboard.press(/^nas /)
    await dashboard.shows(/^[\d.]+, up for/, dashboard.dialog)
    expect(dashboard.faults).toEqual([])
  })

  it('warns that a machine can come back with its token, when it is labelled or revoked', async () => {
    const { token } = await laptop.json<{ token: string }>('invite', '--uses', '2', '--label', 'role=admin')
    const kiosk = await machines.lab.start({ name: 'kiosk', flags: ['--no-open', '--podman', 'off'] })
    await joinWith(kiosk, token)
    await using dashboard = await Dashboard.open(browser, laptop)
    const { dialog } = dashboard
    await dashboard.press(/^kiosk /)
    await dashboard.press('Label')
    await dialog.getByLabel('Label', { exact: true }).fill('role')
    await dashboard.press('Apply')
    await dashboard.shows('kiosk can get its old labels back', dialog)
    await dashboard.shows('agent invite rm', dialog)
    await dashboard.press('Close')
    await dashboard.press(/^kiosk /)
    await dashboard.press('Revoke')
    await dashboard.shows('The token that it joined with still works', dialog)
    const { invitations } = await laptop.client.get<InvitationList>('invitations')
    const id = invitations.find(({ state }) => state === 'open')?.id ?? expect.unreachable()
    await dashboard.shows(`agent invite rm ${id}`, dialog)
    await dashboard.press('Revoke')
    await says(laptop, 'invite', 'rm', id)
    await kiosk.end()
    expect(dashboard.faults).toEqual([])
  })

  it('works in five windows at once', async () => {
    await using dashboard = await Dashboard.open(browser, laptop)
    await dashboard.shows('photos')
    for (let nth = 1; nth < 5; nth++) {
      const other = await dashboard.page.context().newPage()
      await other.goto(origin)
      await other.getByText('taxes-2026.pdf').first().waitFor()
    }
  })

  it('creates the first network, and leads to its warnings', async () => {
    const lone = await machines.lab.start({
      name: 'lone',
      flags: [
        '--podman',
        'off',
        ...['a', 'b'].flatMap((name) => ['--services', `${name}=127.0.0.1:${webPort}?network=gone`]),
      ],
    })
    await using dashboard = await Dashboard.open(browser, lone)
    await dashboard.shows('Nothing is shared yet')
    await dashboard.screenshot('1440-new')
    await dashboard.press('Publish a file')
    await dashboard.shows('anyone in the world can download')
    await dashboard.press('Cancel')
    await dashboard.press('Create a network')
    await dashboard.press('Create')
    await dashboard.shows('this machine', dashboard.block('Machines'))
    await lone.client.post('networks', { name: 'work' })
    await dashboard.page.getByLabel('Network').selectOption('work')
    await dashboard.shows('lone created work')
    await dashboard.press(/^\d more$/)
    expect(await dashboard.problems()).toEqual([])
    await dashboard.dialog.getByRole('listitem').filter({ hasText: 'configured service a' }).getByRole('button').click()
    await dashboard.shows('Add ?network=NAME', dashboard.dialog)
    await lone.end()
    await dashboard.shows('The agent is not responding')
    expect(dashboard.faults).toEqual([])
  })

  it('is small, and says how to get in', async () => {
    const response = await fetch(origin, { headers: { accept: 'text/html' } })
    expect(response.headers.get('content-security-policy')).toMatch(/^default-src 'none'; script-src 'sha256-[^ ]+';/)
    expect(gzipSync(await response.text()).byteLength).toBeLessThan(100_000)
    expect(await (await fetch(origin)).text()).toContain('agent dashboard')
    await using stranger = await Dashboard.open(browser, origin)
    await stranger.shows('Run agent dashboard in a terminal')
    expect(await stranger.problems()).toEqual([])
    const code = await newCode()
    expect((await api('session', code, { method: 'POST' })).status).toBe(200)
    await stranger.page.goto(`${origin}/#code=${code}`)
    await stranger.shows('This link has expired, or was already used')
  })

  it('gives nothing to other users, even with a link or a session, nor to other pages', async () => {
    const [code, token] = [await newCode(), await newSession()]
    const asNobody = async (method: string, path: string, bearer: string) => {
      const socket = await connectAs(NOBODY, { hostname: '127.0.0.1', port: Number(new URL(origin).port) })
      const request = get(`${origin}/dashboard/${path}`, {
        method,
        createConnection: () => socket,
        headers: { authorization: `Bearer ${bearer}` },
      })
      const [response] = await once(request, 'response')
      return `${response.statusCode} ${(await Array.fromAsync(response)).join('')}`
    }
    expect(await asNobody('GET', 'v1/status', token)).toMatch(/^401 .*user nobody has no rights/)
    expect(await asNobody('POST', 'session', code)).toMatch(/^401 /)
    expect((await api('v1/status', code)).status).toBe(401)
    expect((await api('v1/status', '')).status).toBe(401)
    expect((await api('v1/status', token, { headers: { origin: 'http://127.0.0.1:1' } })).status).toBe(403)
    expect((await api('v1/status', token, { headers: { 'sec-fetch-site': 'same-site' } })).status).toBe(403)
    expect((await api('v1/status', token)).status).toBe(200)
    expect((await api('session', code, { method: 'POST' })).status).toBe(200)
  })

  it('streams changes as server-sent events, until the browser is signed out', async () => {
    const token = await newSession()
    const refused = await api('v1/events?watch=invitations', token)
    expect(await refused.text()).toContain('invitations cannot be watched')
    const response = await api('v1/events?watch=pins&watch=policy%3Fnetwork%3Dhome', token, {
      headers: { accept: 'text/event-stream, */*' },
    })
    expect(response.headers.get('content-type')).toBe('text/event-stream')
    let text = ''
    const reading = (async () => {
      for await (const chunk of response.body ?? []) text += Buffer.from(chunk).toString()
    })().catch(() => {})
    const paths = () =>
      [...text.matchAll(/^data: (.*)\n\n/gm)].map(([, json = '']) => (JSON.parse(json) as Change).path)
    await until(() => paths().length === 2, { what: 'the first values arrive' })
    await says(laptop, 'allow', 'pi', 'exit:use')
    await until(() => paths().length === 3, { what: 'the change arrives' })
    expect(paths()).toEqual(['pins', 'policy?network=home', 'policy?network=home'])
    await until(() => /^:$/m.test(text), { what: 'a heartbeat arrives' })
    expect(await says(laptop, 'dashboard', '--sign-out')).toMatch(/^Signed out \d+ browsers/)
    await reading
    expect((await api('v1/status', token)).status).toBe(401)
  })

  it('shares a read-only page as a service, across a restart, until that is undone', async () => {
    const { address, key } = await laptop.json<Share>('dashboard', '--share')
    expect(await says(laptop, 'dashboard', '--share')).toBe(
      `http://undernet-dashboard.laptop.home.internal/#view=${key}`,
    )
    expect(await refuses(laptop, 'service', 'rm', 'undernet-dashboard')).toContain('agent dashboard --unshare')
    await until(async () => (await says(pi, 'service', 'ls')).includes('undernet-dashboard'), { what: 'pi knows it' })
    const stop = new AbortController()
    stack.defer(() => stop.abort())
    const forward = pi.client.events<ForwardEvent>(
      'forward',
      { name: address, port: 0, webHosts: ['wall.example'] },
      stop.signal,
    )
    const { port } = (await forward.next()).value as { port: number }
    const wall = `http://127.0.0.1:${port}`
    await using tablet = await Dashboard.open(browser, `${wall}/#view=${key}`, {
      viewport: { width: 1024, height: 768 },
    })
    await tablet.shows('on laptop, read-only')
    await tablet.shows('wiki', tablet.block('Apps'))
    await tablet.screenshot('1024-read-only')
    expect(await tablet.problems()).toEqual([])
    expect(await tablet.page.getByRole('button', { name: /^(?!laptop |nas |pi |Show )/ }).count()).toBe(0)

    for (const path of [
      'invitations',
      'config',
      'audit',
      'search',
      'access-tokens',
      'plain-volumes',
      'pins',
      'events?watch=config',
    ])
      expect((await api(`v1/${path}`, key, {}, wall)).status, path).toBe(400)
    const posts = {
      gc: {},
      'members/pi/revoke/plan': {},
      'networks/home/delegate/plan': { member: 'pi', may: [], days: 1 },
    }
    for (const [path, body] of Object.entries(posts)) {
      const answer = await api(`v1/${path}`, key, { method: 'POST', body: JSON.stringify(body) }, wall)
      expect([answer.status, await answer.text()], path).toEqual([400, expect.stringContaining('has no POST')])
    }
    const token = await newSession()
    expect((await api('v1/status', token, {}, wall)).status).toBe(401)
    expect((await api('v1/status', key)).status).toBe(401)

    // The link shows only its own network.
    await laptop.client.post('networks', { name: 'work' })
    await laptop.client.post('services', { name: 'salaries', port: webPort, network: 'work' })
    const { port: own = 0 } =
      (await laptop.status()).instances.find((one) => one.service === 'undernet-dashboard') ?? {}
    expect(await refuses(laptop, 'service', 'add', 'leak', String(own), '--network', 'work')).toContain('of the agent')
    for (const [at, headers, status] of [
      [own, { host: address }, 200],
      [own, { host: 'wall.example' }, 421],
      [own, { 'sec-fetch-site': 'cross-site', origin: 'https://evil.example' }, 403],
      [port, { host: 'wall.example' }, 200],
    ] as const) {
      const [answer] = await once(get({ host: '127.0.0.1', port: at, headers, agent: false }), 'response')
      expect(answer.resume().statusCode, JSON.stringify(headers)).toBe(status)
    }
    expect(await (await api('v1/networks/home', key, {}, wall)).json()).toMatchObject({ invitations: [] })
    for (const path of ['status', 'networks', 'services', 'uptime', 'members?network=work', 'metrics'])
      expect(await (await api(`v1/${path}`, key, {}, wall)).text(), path).not.toMatch(/"work"|salaries/)

    await machines.lab.end(laptop)
    await tablet.shows('The agent is not responding')
    laptop = await machines.lab.restart(laptop)
    origin = (await laptop.status()).http ?? ''
    await tablet.shows('3 online')
    expect((await api('v1/status', token)).status).toBe(200)

    await says(laptop, 'dashboard', '--unshare')
    await tablet.shows('This dashboard is no longer shared')
    expect((await laptop.json<Share>('dashboard', '--share', '--network', 'home')).key).not.toBe(key)
    await until(async () => (await fetch(wall).catch(() => undefined))?.ok, { what: 'it is shared again' })
    await tablet.page.reload()
    await tablet.shows('This link is not valid')
    expect(tablet.faults).toEqual([])
  })

  it('says in the headline that a machine has died, and that the agent has frozen', async () => {
    await using dashboard = await Dashboard.open(browser, laptop)
    await dashboard.shows('photos', dashboard.block('Services'))
    await pi.end('SIGKILL')
    await dashboard.shows('photos is down: pi is offline', dashboard.page.getByRole('banner'))
    await dashboard.shows('photos went down', dashboard.block('Events'))
    laptop.signal('SIGSTOP')
    await dashboard.shows('The agent is not responding').finally(() => laptop.signal('SIGCONT'))
    await dashboard.shows('photos is down')
  })
})
