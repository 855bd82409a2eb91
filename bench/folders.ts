/**
 * Followed folders: the first copy, and the time, bytes and CPU time that one changed file takes. The CPU time is that of
 * both commands and both agents. rsync copies the same folder locally, without encryption, and is started at the moment of
 * the change, whereas our time includes noticing it.
 */
import { spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { mkdirSync, mkdtempDisposableSync, readFileSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as delay } from 'node:timers/promises'
import type { SearchResult } from '../agent/features/artifacts/schemas.ts'
import { Bundle, cpuSecondsOf, endedChildrenSeconds, type RealAgent, run, until } from '../test/support/agents.ts'
import { Network } from '../test/support/network.ts'
import { type Bench, type Report, scaled, timed } from './support/harness.ts'

const FOLDERS = [
  { files: scaled(1_000), fileBytes: 400_000 },
  { files: scaled(100_000), fileBytes: 1_000 },
]
const CHANGES = 7
/** For the work that follows an update. */
const SETTLE_MS = 500

export const bench: Bench = {
  name: 'folders',
  question: 'How soon does a mirror have a changed file?',
  minutesMax: 15,
  async run(report) {
    using bundle = await Bundle.build()
    for (const folder of FOLDERS) await measure(report, bundle, folder)
  },
}

async function measure(report: Report, { entry, env }: Bundle, { files, fileBytes }: (typeof FOLDERS)[number]) {
  await using stack = new AsyncDisposableStack()
  const top = stack.use(mkdtempDisposableSync(join(tmpdir(), 'undernet-folders-'))).path
  const network = stack.use(await Network.start(['nas', 'laptop'], { entry, env }))
  const [nas, laptop] = network.agents as [RealAgent, RealAgent]
  await nas.json('network', 'create', 'home')
  await laptop.json('join', (await nas.json<{ token: string }>('invite')).token)
  const nameOf = (nth: number) => join('media', `album-${Math.floor(nth / 100)}`, `photo-${nth}.jpg`)
  const write = (nth: number) => {
    mkdirSync(dirname(join(top, nameOf(nth))), { recursive: true })
    writeFileSync(join(top, nameOf(nth)), randomBytes(fileBytes))
  }
  const pids: number[] = []
  /** Returns a function that waits for the command's next version. */
  const follow = (agent: RealAgent, ...args: string[]) => {
    const child = spawn(process.execPath, [entry, ...args, '--follow', '--socket', agent.socket], {
      env: { ...env, XDG_CACHE_HOME: top },
      stdio: ['ignore', 'pipe', 'ignore'],
    })
    pids.push(child.pid ?? 0)
    const ended = once(child, 'close')
    stack.defer(async () => void (child.kill('SIGKILL') && (await ended)))
    const lines = createInterface(child.stdout)[Symbol.asyncIterator]()
    return async () => {
      for (let line = await lines.next(); !line.done; line = await lines.next())
        if (/^(Got|Published) /.test(line.value)) return
      throw new Error(`agent ${args[0]} ended`)
    }
  }
  const rsync = async () => {
    const { code, stderr } = await run('rsync', ['-a', '--delete', join(top, 'media'), join(top, 'rsync')])
    if (code !== 0) throw new Error(`rsync failed: ${stderr}`)
  }
  const fetchedKb = async () => (await laptop.status()).content.fetchedBytes / 1_000
  const cpuSeconds = () => pids.reduce((sum, pid) => sum + cpuSecondsOf(pid), network.cpuSeconds)

  for (let nth = 0; nth < files; nth++) write(nth)
  const what = `${files} files of ${fileBytes / 1_000} KB`
  const publishMs = await timed(follow(nas, 'publish', join(top, 'media')))
  await until(async () => (await laptop.client.get<SearchResult>('search')).artifacts.length > 0, { what })
  const updated = follow(laptop, 'get', 'media', '--to', join(top, 'got'))
  const samples = [publishMs + (await timed(updated))]
  report.result({ what: `${what}: first copy`, samples, unit: 'ms', against: against([await timed(rsync)]) })

  const turns: Record<'ms' | 'cpu' | 'kb' | 'rsyncMs' | 'rsyncCpu', number>[] = []
  for (let turn = 0; turn < CHANGES; turn++) {
    const nth = Math.floor((files * turn) / CHANGES)
    const [kbBefore, cpuBefore] = [await fetchedKb(), cpuSeconds()]
    write(nth)
    const ms = await timed(updated)
    await delay(SETTLE_MS)
    const [cpu, kb] = [cpuSeconds() - cpuBefore, (await fetchedKb()) - kbBefore]
    if (!readFileSync(join(top, nameOf(nth))).equals(readFileSync(join(top, 'got', nameOf(nth)))))
      throw new Error('the mirror differs')
    const rsyncBefore = endedChildrenSeconds()
    turns.push({ ms, cpu, kb, rsyncMs: await timed(rsync), rsyncCpu: endedChildrenSeconds() - rsyncBefore })
  }
  const of = (key: keyof (typeof turns)[number]) => turns.map((turn) => turn[key])
  report.result({ what: 'one changed file', samples: of('ms'), unit: 'ms', against: against(of('rsyncMs')) })
  const goal = { atMost: 0.5 }
  report.result({ what: 'CPU time for it', samples: of('cpu'), unit: 's', against: against(of('rsyncCpu')), goal })
  report.result({ what: 'content fetched for it', samples: of('kb'), unit: 'KB' })
}

function against(samples: number[]) {
  return { what: 'rsync', samples }
}
