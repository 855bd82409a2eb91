/**
 * `npm run soak -- dashboard [MINUTES]`: the dashboard of one of ten machines, with 30 services, 500 artifacts and 8 transfers. Prints the agent's
 * CPU time with and without the page, the page's frame rate, and the memory of both over an hour. Needs Chromium.
 */
import { randomBytes } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import type { PublishResult } from '../../agent/features/artifacts/schemas.ts'
import type { TransferList } from '../../agent/features/transfers/schemas.ts'
import { median } from '../../bench/support/harness.ts'
import { allSee, invite, Lab } from '../cluster/members.ts'
import { freePort, type RealAgent, until } from '../support/agents.ts'
import { Dashboard, launchBrowser } from '../support/browser.ts'
import { webServer } from '../support/web-server.ts'

const NAMES = ['laptop', 'nas', 'pi', 'gate', 'builder', 'attic', 'office', 'vps', 'garage', 'media']
const [SERVICES, ARTIFACTS, TRANSFERS] = [30, 500, 8]
const MIB = 2 ** 20
const CPU_WINDOW_MS = 60_000
const GOALS = { cpuPercent: 5, frames: 57, growth: 1.15 }
const minutes = Number(process.argv[3] ?? 60)
const FRAMES = `new Promise((done) => {
  const times = []
  const next = (now) => (times.push(now) < 600 ? requestAnimationFrame(next) : done(599_000 / (now - times[0])))
  requestAnimationFrame(next)
})`

async function main(): Promise<boolean> {
  await using lab = await Lab.open()
  await using stack = new AsyncDisposableStack()
  const agents: RealAgent[] = []
  for (const name of NAMES)
    agents.push(await lab.start({ name, flags: ['--no-open', '--podman', 'off', '--upload-rate', '128KiB'] }))
  const [laptop, ...others] = agents as [RealAgent, ...RealAgent[]]
  const other = (nth: number) => others[nth % others.length] as RealAgent
  await laptop.client.post('networks', { name: 'home' })
  const token = await invite(laptop, '--uses', String(others.length))
  for (const one of others) await one.client.post('join', { token })
  await allSee([laptop], NAMES)

  const port = await freePort()
  const web = webServer().listen(port, '127.0.0.1')
  stack.defer(() => web.close().closeAllConnections())
  const stop = new AbortController()
  stack.defer(() => stop.abort())
  const upload = async (on: RealAgent, name: string, bytes: Uint8Array) => {
    const body = ReadableStream.from([bytes])
    return (await on.client.upload<PublishResult>('upload', { type: 'file', name }, body, stop.signal)).artifact.cid
  }
  for (let nth = 0; nth < SERVICES; nth++) await other(nth).client.post('services', { name: `app-${nth}`, port })
  for (let nth = TRANSFERS; nth < ARTIFACTS; nth++) await upload(other(nth), `scan-${nth}.pdf`, randomBytes(1_000))
  const keepFetching = async (ref: string) => {
    while (!stop.signal.aborted) {
      await Array.fromAsync(laptop.client.events('fetch', { ref }, stop.signal)).catch(() => delay(1_000))
      await laptop.client.post('gc', { all: true }).catch(() => undefined)
    }
  }
  for (let nth = 0; nth < TRANSFERS; nth++)
    void keepFetching(await upload(other(nth), `film-${nth}.mkv`, randomBytes((40 + nth) * MIB)))
  const running = async () =>
    (await laptop.client.get<TransferList>('transfers')).transfers.filter(({ state }) => state === 'running')
  await until(async () => (await running()).length >= TRANSFERS, { what: 'all transfers run' })

  const cpuPercent = async () => {
    const before = laptop.cpuSeconds
    await delay(CPU_WINDOW_MS)
    return ((laptop.cpuSeconds - before) * 100_000) / CPU_WINDOW_MS
  }
  await delay(CPU_WINDOW_MS / 2)
  const alone = await cpuPercent()
  const browser = stack.use(await launchBrowser())
  const dashboard = stack.use(await Dashboard.open(browser, laptop))
  await dashboard.shows(/^file · .* on /, dashboard.block('Shared'))
  const frames = await dashboard.page.evaluate<number>(FRAMES)
  await dashboard.screenshot('ten-machines')
  // Without a GPU, an hour of animation would only heat the machine.
  await dashboard.page.emulateMedia({ reducedMotion: 'reduce' })
  const watched = await cpuPercent()
  console.log(`agent: ${alone.toFixed(1)}% of a core without the page, ${watched.toFixed(1)}% with it`)
  console.log(`page: ${frames.toFixed(1)} frames a second`)

  const tools = await dashboard.page.context().newCDPSession(dashboard.page)
  const samples = { agent: [] as number[], page: [] as number[] }
  for (let minute = 0; minute < minutes; minute++) {
    await delay(60_000)
    await tools.send('HeapProfiler.collectGarbage')
    samples.page.push((await tools.send('Runtime.getHeapUsage')).usedSize / MIB)
    samples.agent.push(laptop.rssBytes / MIB)
  }
  const growths = Object.entries(samples).map(([name, all]) => {
    // The first quarter is for warming up.
    const quarter = Math.ceil(all.length / 4)
    const [early, late] = [median(all.slice(quarter, 2 * quarter)), median(all.slice(-quarter))]
    console.log(
      `${name}: ${early.toFixed(1)} MiB in the second quarter of ${minutes} min, ${late.toFixed(1)} MiB in the last`,
    )
    return late / early
  })
  for (const fault of dashboard.faults) console.log(fault)
  const isFlat = !growths.some((growth) => growth > GOALS.growth)
  return watched - alone < GOALS.cpuPercent && frames >= GOALS.frames && isFlat && dashboard.faults.length === 0
}

process.exit((await main()) ? 0 : 1)
