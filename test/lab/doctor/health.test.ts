/** That `agent status`, `agent top`, the metrics and the dashboard tell the same truth, and that a reload changes nothing. One set of agents, in order. */
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Browser } from 'playwright-core'
import { afterAll, afterEach, beforeAll, describe, expect, it } from 'vitest'
import type { Share, TaskList } from '../../../agent/features/dashboard/schemas.ts'
import type { InvitationList } from '../../../agent/features/network-admin/schemas.ts'
import type { ForwardEvent } from '../../../agent/features/services/schemas.ts'
import type { ConfinedStatus } from '../../../agent/features/status/schemas.ts'
import type { PinList } from '../../../agent/features/storage/schemas.ts'
import type { TransferList } from '../../../agent/features/transfers/schemas.ts'
import { whenInstances } from '../../cluster/apps/run-lab.ts'
import { findsNamed, membersOf, says } from '../../cluster/members.ts'
import { pattern } from '../../protocols/pieces/pattern.ts'
import { freePort, type RealAgent, until } from '../../support/agents.ts'
import { Dashboard, launchBrowser } from '../../support/browser.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { webServer } from '../../support/web-server.ts'
import { openVolumeAppLab, type VolumeAppLab } from '../volume-app-lab.ts'

const MIB = 2 ** 20

describe('health', needs('chromium', 'btrfs', 'rootless podman'), () => {
  const stack = new AsyncDisposableStack()
  let machines: VolumeAppLab
  let laptop: RealAgent
  let nas: RealAgent
  let browser: Browser
  let dashboard: Dashboard
  let webPort: number

  beforeAll(async () => {
    machines = stack.use(await openVolumeAppLab({ UNDERNET_UPLOAD_RATE: '2MiB' }))
    nas = machines.nas.agent
    // A fixed port, so that an open page outlasts a restart.
    laptop = await machines.lab.restart(machines.laptop, { loopback: { http: `127.0.0.1:${await freePort()}` } })
    webPort = await freePort()
    const web = webServer().listen(webPort, '127.0.0.1')
    stack.defer(() => web.close().closeAllConnections())
    await laptop.client.post('networks/home/root/export', {})
    await machines.pi.agent.client.post('services', { name: 'web', port: webPort })
    await says(nas, 'volume', 'create', 'pages', '--copies', '1')
    await pushBusybox(nas, 'home/team/app:1')
    browser = stack.use(await launchBrowser())
    dashboard = await Dashboard.open(browser, laptop)
    await dashboard.shows('1 of 1 copies', dashboard.block('Volumes'))
    await headline('All is well 3 machines, 3 online')
  })
  afterEach(async ({ task }) => {
    if (task.result?.state === 'fail') await dashboard.screenshot(`health-failed-${Date.now()}`)
    await dashboard.page.keyboard.press('Escape')
    expect(dashboard.faults).toEqual([])
  })
  afterAll(() => stack.disposeAsync())

  const headline = (text: string | RegExp) => dashboard.shows(text, dashboard.page.getByRole('banner'))
  const messagesOf = async (agent: RealAgent) => (await agent.status()).warnings.map(({ message }) => message)
  const transfersOf = async (agent: RealAgent) => (await agent.client.get<TransferList>('transfers')).transfers
  const pinned = async () => (await laptop.client.get<PinList>('pins')).pins.map(({ name }) => name)
  const run = (name: string, script: string, ...flags: string[]) =>
    nas.run('run', '--image', 'team/app:1', '--name', name, '--node', 'nas', ...flags, '--', 'sh', '-c', script)

  it('says that it is loading until the data has arrived', async () => {
    const { page } = dashboard
    const first = `data: ${JSON.stringify({ path: 'status', value: await laptop.status() })}\n\n`
    await page.route('**/events?*', (route) => route.fulfill({ contentType: 'text/event-stream', body: first }))
    await page.reload()
    for (const block of ['Machines', 'Transfers', 'Who may do what'])
      await dashboard.shows('Loading…', dashboard.block(block))
    expect(await page.getByText(/Nothing is being transferred|has not received/).count()).toBe(0)
    await page.unrouteAll()
    await dashboard.shows('Nothing is being transferred')
  })

  it('names the file that a search found, and shows no trace of its own look-ups', async () => {
    const folder = machines.lab.path('holidays')
    mkdirSync(join(folder, 'june'), { recursive: true })
    writeFileSync(join(folder, 'june', 'Zürich.jpg'), pattern(24 * MIB, 1))
    writeFileSync(join(folder, 'notes.txt'), 'sunny')
    await nas.json('publish', folder)
    await findsNamed(laptop, 'holidays')
    await dashboard.page.getByRole('searchbox').fill('zurich')
    await dashboard.shows('has june/Zürich.jpg', dashboard.block('Shared'))
    await dashboard.press('holidays')
    await dashboard.shows('june/Zürich.jpg', dashboard.dialog)
    expect((await transfersOf(nas)).filter(({ name }) => name === 'holidays')).toEqual([])
    expect(JSON.stringify(await laptop.client.get('content'))).not.toContain('"what":null')
    expect(await dashboard.block('Disk').getByRole('listitem').filter({ hasText: 'fetched' }).count()).toBe(0)
  })

  it('pins once for a double click or a second tab, and goes on through a reload', async () => {
    const { page } = dashboard
    await using other = await Dashboard.open(browser, laptop)
    const late = other.page.getByRole('button', { name: 'Pin holidays' })
    await late.waitFor()
    // This tab will not hear that the other one has begun.
    await other.page.evaluate(
      'Object.defineProperty(document, "hidden", { value: true }), document.dispatchEvent(new Event("visibilitychange"))',
    )
    await page.getByRole('button', { name: 'Pin holidays' }).dblclick()
    const downloads = async () => (await transfersOf(laptop)).filter(({ direction }) => direction === 'in')
    const { id } = await until(async () => (await downloads())[0], { what: 'the download begins' })
    await laptop.client.post(`transfers/${id}/pause`, {})
    await late.click()
    await other.shows('Working…')
    await page.reload()
    await page.getByRole('button', { name: 'Pinning… holidays' }).waitFor()
    await dashboard.screenshot('health-pinning')
    expect(await downloads()).toMatchObject([{ id, state: 'paused' }])
    await dashboard.press('Resume holidays')
    await page.reload()
    await other.shows('This machine now keeps a copy of holidays')
    expect([await pinned(), await downloads()]).toMatchObject([['holidays'], [{ id, state: 'done' }]])
  })

  it('frees a pin of what is no longer published', async () => {
    await says(nas, 'unpublish', 'holidays')
    await dashboard.block('Shared').getByText('holidays').waitFor({ state: 'detached' })
    await dashboard.press('Unpin holidays on this machine')
    await expect.poll(pinned).toEqual([])
  })

  it('shows the same token again, and can cancel the others', async () => {
    const open = async () =>
      (await laptop.client.get<InvitationList>('invitations')).invitations.filter(({ state }) => state === 'open')
    for (let nth = 0; nth < 3; nth++) {
      await dashboard.page.reload()
      await dashboard.press('Add machine')
      await dashboard.shows(/^un1/, dashboard.dialog)
    }
    const [first, ...more] = await open()
    expect(more).toEqual([])
    await dashboard.press('Make another')
    await dashboard.shows('Other tokens that still work', dashboard.dialog)
    await dashboard.screenshot('health-tokens', false)
    expect(await dashboard.problems()).toEqual([])
    await dashboard.press(`Cancel token ${first?.id}`)
    await expect.poll(open).toHaveLength(1)
  })

  it('lists the services of all machines among the permissions', async () => {
    await dashboard.page.getByRole('button', { name: 'Use web: laptop on pi, allowed' }).waitFor()
  })

  it('says that a port where nothing listens is down, on every machine, until it is up', async () => {
    const port = await freePort()
    await dashboard.press('Offer a port')
    await dashboard.dialog.getByLabel('Name').fill('notes')
    await dashboard.dialog.getByLabel('Port').fill(String(port))
    await dashboard.press('Offer')
    await dashboard.shows('Offered notes.home.internal, but it is down: nothing is listening')
    await expect.poll(() => messagesOf(nas)).toEqual(['notes on laptop is down: it fails its health check'])
    expect(await messagesOf(laptop)).toEqual([expect.stringMatching(/^notes on laptop is down: nothing is listening/)])
    await dashboard.press('notes')
    await dashboard.shows(`laptop:${port} (down)`, dashboard.dialog)
    await dashboard.shows('notes went down', dashboard.page.locator('.event'))
    await using _notes = webServer().listen(port, '127.0.0.1')
    await dashboard.shows(`laptop:${port} (healthy)`, dashboard.dialog)
    await dashboard.press('Close')
    for (const text of ['notes is back up', 'notes went down']) await dashboard.shows(text, dashboard.block('Events'))
    await says(laptop, 'service', 'rm', 'notes')
  })

  it('reports an app that exited with an error once on each machine, until it is removed', async () => {
    await run('good', 'true', '--restart', 'no', '--detach')
    await run('job', 'exit 3', '--restart', 'no', '--detach')
    await headline('job on nas has exited with status 3')
    await dashboard.shows('exited with status 3 on nas', dashboard.block('Apps'))
    for (const agent of [laptop, nas])
      expect(await messagesOf(agent)).toEqual([expect.stringMatching(/^job on nas has exited with status 3/)])
    await says(laptop, 'rm', 'job', 'good')
    await headline('All is well')
  })

  it('finishes a restart although the page is reloaded', async () => {
    // It is slow to stop, so that the reload comes between the two steps.
    const script = 'trap "sleep 3; exit" TERM; sleep 9999 & wait'
    expect((await run('wiki', script, '--restart', 'always')).code).toBe(0)
    const [{ since } = { since: '' }] = await whenInstances(laptop, 'wiki', ([one]) => one?.state === 'running')
    await dashboard.press('Restart wiki')
    await dashboard.press('Restart')
    const tasks = async () => (await laptop.client.get<TaskList>('dashboard/tasks')).tasks
    await expect.poll(tasks).toContainEqual(expect.objectContaining({ path: 'instances/:ref/restart' }))
    await dashboard.page.reload()
    await whenInstances(laptop, 'wiki', ([one]) => one?.state === 'running' && one.since > since)
    expect(await says(laptop, 'restart', 'wiki')).toContain('wiki is running on nas')
  })

  it('says the same everywhere about a dead member, also after a restart', async () => {
    const expected = ['web is down: pi is offline', 'pi is offline', expect.stringContaining('pages lacks copies')]
    await machines.pi.agent.end('SIGKILL')
    // The service is down from the moment when its member is offline, long before its lease ends.
    const status = await until(
      async () => {
        const now = await laptop.status()
        return now.warnings.some(({ code }) => code === 'member.offline') && now
      },
      { what: 'pi is offline' },
    )
    expect(status).toMatchObject({ health: 'down', services: [], instances: [] })
    await dashboard.shows('pi went offline', dashboard.block('Events'))

    await laptop.end('SIGKILL')
    await headline('The agent is not responding')
    await dashboard.page.getByRole('searchbox').fill('team')
    await dashboard.block('Shared').getByRole('alert').waitFor()
    await dashboard.shows('team/app:1', dashboard.block('Shared'))
    laptop = await machines.lab.restart(laptop)
    // nas hands back pi's last announcements, which must never make it look alive.
    const seen = new Set()
    await until(
      async () => {
        const [now, members] = [await laptop.status(), await membersOf(laptop)]
        seen.add(`${now.warnings[0]?.message}, ${members.find(({ name }) => name === 'pi')?.state}`)
        return members.some(({ name, state }) => name === 'nas' && state === 'here') && now.notices.length === 0
      },
      { what: 'laptop has caught up' },
    )
    expect([...seen]).toEqual(['web is down: pi is offline, away'])

    expect((await messagesOf(laptop)).toSorted()).toEqual([expected[1], expected[2], expected[0]])
    expect((await messagesOf(nas)).toSorted()).toEqual([expected[1], expected[2], expected[0]])
    expect(await says(laptop, 'status')).toMatch(/3 things to look at.*! web is down: pi is offline/s)
    expect(await says(laptop, 'top')).toMatch(/^● laptop: web is down: pi is offline \(and 2 more\)/)
    expect(await says(laptop, 'service', 'ls')).toContain('web.home.internal on pi: offline')
    const metrics = await (await fetch(`${(await laptop.status()).http}/metrics`)).text()
    expect(metrics).toContain('undernet_troubles{code="service.offline",severity="down",network="home"} 1')
    expect(metrics).toContain('undernet_warnings{code="volume.copies_missing"} 1')
    await headline('web is down: pi is offline')
    await dashboard.shows('pi has been offline', dashboard.block('Services'))
    await dashboard.block('Shared').getByRole('alert').waitFor({ state: 'detached' })
    await dashboard.screenshot('health-outage')
    expect(await dashboard.problems()).toEqual([])
  })

  it('shows a tablet the troubles of its network only, and nothing once the page is no longer shared', async () => {
    const { address, key } = await laptop.json<Share>('dashboard', '--share')
    await laptop.client.post('networks', { name: 'work' })
    await laptop.client.post('services', { name: 'salaries', port: await freePort(), network: 'work' })
    await expect.poll(() => messagesOf(laptop)).toContainEqual(expect.stringMatching(/^salaries .* \(in work\)$/))
    await expect.poll(() => says(nas, 'service', 'ls')).toContain('undernet-dashboard')
    const stop = new AbortController()
    stack.defer(() => stop.abort())
    const forward = nas.client.events<ForwardEvent>('forward', { name: address, port: 0 }, stop.signal)
    const wall = `http://127.0.0.1:${((await forward.next()).value as { port: number }).port}`
    await using tablet = await Dashboard.open(browser, `${wall}/#view=${key}`)
    await tablet.shows('web is down: pi is offline', tablet.page.getByRole('banner'))
    const reply = await fetch(`${wall}/dashboard/v1/status`, { headers: { authorization: `Bearer ${key}` } })
    const { warnings, notices } = (await reply.json()) as ConfinedStatus
    expect(new Set([...warnings, ...notices].map(({ network }) => network))).toEqual(new Set(['home']))

    await says(laptop, 'dashboard', '--unshare')
    await tablet.shows('This dashboard is no longer shared')
    expect(await tablet.block('Machines').count()).toBe(0)
    await expect.poll(() => says(nas, 'service', 'ls')).not.toContain('undernet-dashboard')
    await tablet.page.reload()
    await tablet.shows('no longer shared, or its machine is offline')
    await says(laptop, 'service', 'rm', 'salaries', '--network', 'work')
  })

  it('ends a trouble when the service is forgotten, or its member returns', async () => {
    expect(await says(nas, 'service', 'rm', 'web')).toContain('Forgotten until it is offered again')
    expect(await messagesOf(nas)).not.toContain('web is down: pi is offline')
    await machines.pi.restartAgent()
    await headline('All is well 3 machines, 3 online')
    await dashboard.page
      .getByRole('button', { name: /^Show \d+ more/ })
      .last()
      .click()
    for (const text of ['pi went offline', 'pi is back online', 'web went down', 'web is back up'])
      await dashboard.shows(text, dashboard.block('Events'))
  })

  it('reports the apps and volumes of a machine that was switched off, until it is revoked', async () => {
    await machines.lab.end(nas)
    await expect
      .poll(() => messagesOf(machines.pi.agent))
      .toEqual([
        'the volume pages is attached on nas, which is offline',
        'wiki is down: nas is offline',
        'nas is offline',
      ])
    await says(laptop, 'member', 'revoke', 'nas', '--network', 'home', '--yes')
    await expect.poll(() => messagesOf(laptop)).not.toContainEqual(expect.stringContaining('offline'))
  })

  it('tells a new user to create a network, and what is wrong with a name', async () => {
    const lone = await machines.lab.start({ name: 'lone', flags: ['--podman', 'off'] })
    await using fresh = await Dashboard.open(browser, lone, { viewport: { width: 360, height: 740 } })
    await fresh.shows('Create a network, or join one', fresh.page.getByRole('banner'))
    await fresh.screenshot('health-new', false)
    expect(await fresh.problems()).toEqual([])
    await fresh.press('Get started')
    await fresh.shows('no hyphen at the start or the end', fresh.dialog)
    await expect(lone.client.post('networks', { name: 'home-' })).rejects.toThrow('no - at the start or the end')
    await fresh.press('Create')
    await fresh.shows('Add a second machine to home', fresh.page.getByRole('banner'))
  })
})
