/**
 * A followed folder of 2 GB in 5,000 files: the first copy, and the time and bytes that one changed file takes. rsync copies the same folder
 * locally, without encryption, and is started at the moment of the change, whereas our time includes noticing it.
 */
import { spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { createInterface } from 'node:readline'
import type { SearchResult } from '../agent/features/artifacts/schemas.ts'
import { Bundle, type RealAgent, run, until } from '../test/support/agents.ts'
import { Network } from '../test/support/network.ts'
import { type Bench, scaled, timed } from './support/harness.ts'

const FILES = scaled(5_000)
const FILE_BYTES = 400_000
const CHANGES = 7

export const bench: Bench = {
  name: 'folders',
  question: 'How soon does a mirror have a changed file?',
  minutesMax: 15,
  async run(report) {
    await using stack = new AsyncDisposableStack()
    const top = stack.adopt(mkdtempSync(join(tmpdir(), 'undernet-folders-')), (path) =>
      rmSync(path, { recursive: true }),
    )
    const { entry, env } = stack.use(await Bundle.build())
    const [nas, laptop] = stack.use(await Network.start(['nas', 'laptop'], { entry, env })).agents as [
      RealAgent,
      RealAgent,
    ]
    const nameOf = (nth: number) => join('media', `album-${nth % 50}`, `photo-${nth}.jpg`)
    const write = (nth: number) => {
      mkdirSync(dirname(join(top, nameOf(nth))), { recursive: true })
      writeFileSync(join(top, nameOf(nth)), randomBytes(FILE_BYTES))
    }
    /** Returns a function that waits for the command's next version. */
    const follow = (agent: RealAgent, ...args: string[]) => {
      const child = spawn(
        process.execPath,
        [entry, ...args, '--follow', '--network', 'open', '--socket', agent.socket],
        { env: { ...env, XDG_CACHE_HOME: top }, stdio: ['ignore', 'pipe', 'inherit'] },
      )
      const ended = once(child, 'close')
      stack.defer(async () => {
        child.kill('SIGKILL')
        await ended
      })
      const lines = createInterface(child.stdout)[Symbol.asyncIterator]()
      return async () => {
        for (let line = await lines.next(); !line.done; line = await lines.next())
          if (/^(Got|Published) /.test(line.value)) return
        throw new Error(`agent ${args[0]} ended`)
      }
    }
    const rsync = async () => {
      const { code, stderr } = await run('rsync', [
        '-a',
        '--fsync',
        '--delete',
        '--no-whole-file',
        join(top, 'media'),
        join(top, 'rsync'),
      ])
      if (code !== 0) throw new Error(`rsync failed: ${stderr}`)
    }
    const fetchedKb = async () => (await laptop.status()).content.fetchedBytes / 1_000

    for (let nth = 0; nth < FILES; nth++) write(nth)
    report.result({
      what: `publishing ${FILES} files in place`,
      samples: [await timed(follow(nas, 'publish', join(top, 'media')))],
      unit: 'ms',
    })
    await until(async () => (await laptop.client.get<SearchResult>('search')).artifacts.length > 0, {
      what: 'laptop knows the folder',
    })
    const updated = follow(laptop, 'get', 'media', '--to', join(top, 'got'))
    report.result({
      what: 'first copy',
      samples: [await timed(updated)],
      unit: 'ms',
      against: { what: 'rsync', samples: [await timed(rsync)] },
    })

    const [ours, theirs, fetched]: [number[], number[], number[]] = [[], [], []]
    for (let nth = 0; nth < CHANGES; nth++) {
      const before = await fetchedKb()
      write(nth)
      ours.push(await timed(updated))
      if (!readFileSync(join(top, nameOf(nth))).equals(readFileSync(join(top, 'got', nameOf(nth)))))
        throw new Error('the mirror differs')
      fetched.push((await fetchedKb()) - before)
      theirs.push(await timed(rsync))
    }
    report.result({
      what: 'one changed file',
      samples: ours,
      unit: 'ms',
      against: { what: 'rsync', samples: theirs },
      goal: { atMost: 5_000 },
    })
    report.result({
      what: 'content fetched for it',
      samples: fetched,
      unit: 'KB',
      goal: { atMost: (2 * FILE_BYTES) / 1_000 },
    })
    report.result({ what: 'stored by the publisher', samples: [(await nas.status()).content.bytes / 1e6], unit: 'MB' })
  },
}
