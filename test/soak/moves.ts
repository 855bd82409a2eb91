/**
 * `npm run soak -- moves`: SQLite and PostgreSQL commit 20 times a second on replicated volumes while `agent move` takes them back and forth.
 * Then the machine of a move dies half-way, and finally that of an app with failover. It takes about five minutes, and needs root, btrfs,
 * Podman, sqlite3 and PostgreSQL, which the containers borrow from this machine.
 */
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { globSync } from 'node:fs'
import { createInterface } from 'node:readline'
import { setTimeout as delay } from 'node:timers/promises'
import type { DeployEvent } from '../../agent/features/apps/schemas.ts'
import type { ForwardEvent } from '../../agent/features/services/schemas.ts'
import { instancesOf, whenInstances } from '../cluster/apps/run-lab.ts'
import { allSee, says } from '../cluster/members.ts'
import { openVolumeAppLab } from '../lab/volume-app-lab.ts'
import { freePort, until } from '../support/agents.ts'
import { pushBusybox } from '../support/podman.ts'

const MOVES = 4
const EVERY_MS = 50
const WAIT_MS_MAX = 120_000
const POSTGRES = globSync('/usr/lib/postgresql/*/bin')[0]
const BORROWED = ['/usr:/usr', '/usr/lib:/lib', '/usr/lib64:/lib64'].flatMap((one) => ['-v', `${one}:ro`])
/** A lost commit shows as a number that is acknowledged twice. */
const COMMIT = 'INSERT INTO t SELECT coalesce(max(n), 0) + 1 FROM t RETURNING n; SELECT 0;\n'
const TABLE = 'CREATE TABLE IF NOT EXISTS t (n integer PRIMARY KEY);\n'
const DATABASES = {
  sqlite: {
    server: 'trap exit TERM; nc -ll -p 5432 -e /usr/bin/sqlite3 -bail -cmd ".timeout 5000" /data/db & wait',
    client: (port: number) => ['busybox', 'nc', '127.0.0.1', String(port)],
  },
  postgres: {
    server: `export PGDATA=/data/pg; [ -d $PGDATA ] || { ${POSTGRES}/initdb -U u -N && echo 'host all all all trust' >> $PGDATA/pg_hba.conf; }
      ${POSTGRES}/postgres -h 0.0.0.0 -k /tmp & trap 'kill -INT $!; wait; exit' TERM; wait`,
    client: (port: number) => ['psql', '-qAt', '-v', 'ON_ERROR_STOP=1', `postgres://u@127.0.0.1:${port}/postgres`],
  },
}
type Name = keyof typeof DATABASES

await soak()
process.exit(0)

async function soak(): Promise<void> {
  await using net = await openVolumeAppLab()
  const { laptop, nas, pi } = net
  await pushBusybox(laptop, 'home/team/app:1', { files: { '/etc/passwd': 'u:x:70:70::/tmp:/bin/sh\n' } })
  await says(laptop, 'allow', 'laptop', 'run:privileged *')
  const deploy = (name: Name, ...flags: string[]) => {
    const app = ['--image', 'team/app:1', '--name', name, '--user', '70:70', '--offer', '5432', '-v', `${name}:/data`]
    return says(laptop, 'run', ...app, ...BORROWED, ...flags, '--', 'sh', '-c', DATABASES[name].server)
  }
  const writing = async (name: Name) => {
    const over = new AbortController()
    const port = await freePort()
    const events = laptop.client.events<ForwardEvent>('forward', { name, port }, over.signal)
    await events.next()
    Array.fromAsync(events).catch(() => undefined)
    return write(DATABASES[name].client(port), over)
  }

  for (const name of ['postgres', 'sqlite'] as const) {
    await says(nas.agent, 'volume', 'create', name, '--size', '512MiB', '--copies', '1')
    await deploy(name)
    using writer = await writing(name)
    const gaps: string[] = []
    await writer.more()
    for (let move = 0; move < MOVES; move++) {
      writer.longestPauseMs()
      const { gapMs } = await laptop.json<{ gapMs: number }>('move', name, move % 2 === 0 ? 'pi' : 'nas')
      await writer.more()
      gaps.push(`${gapMs} ms (${writer.longestPauseMs()} ms without a commit)`)
    }
    console.log(`${name}: ${writer.acknowledged.length} commits, ${writer.lost()} lost; gaps of ${gaps.join(', ')}`)
    assert.equal(writer.lost(), 0)
    if (name === 'postgres') await says(laptop, 'rm', name)
  }

  using writer = await writing('sqlite')
  await writer.more()
  const move = laptop.client.events<DeployEvent>(
    'instances/sqlite/move',
    { node: 'pi' },
    AbortSignal.timeout(10 * WAIT_MS_MAX),
  )
  const cutShort = async () => {
    for await (const event of move) {
      if (event.type === 'step' && event.text === 'starting') await pi.powerOff()
      if (event.type === 'note' && event.text.startsWith('waiting')) await pi.powerOn()
    }
  }
  await assert.rejects(cutShort)
  await writer.more()
  assert.equal((await instancesOf(laptop, 'sqlite'))[0]?.node, 'nas')
  console.log(`pi rebooted after the handover: sqlite runs on nas again, and ${writer.lost()} commits are lost`)
  assert.equal(writer.lost(), 0)
  await allSee([laptop, nas.agent, pi.agent], ['laptop', 'nas', 'pi'])

  await deploy('sqlite', '--failover')
  await whenInstances(laptop, 'sqlite', ([one]) => one?.failover?.standbys.includes('pi'))
  for (let times = 0; times < 5; times++) await writer.more()
  const cutMs = performance.now()
  // Its container runs on, as behind a broken link.
  nas.agent.signal('SIGSTOP')
  await whenInstances(laptop, 'sqlite', ([one]) => one?.node === 'pi' && one.state === 'healthy')
  const seconds = Math.round((performance.now() - cutMs) / 1_000)
  const shown = await says(laptop, 'ps')
  assert.match(
    shown,
    /pi took over because nas fell silent; it continued with the last snapshot of sqlite, taken \d+ s earlier/,
  )
  nas.agent.signal('SIGCONT')
  await until(async () => (await nas.podman.containers()).length === 0, { what: 'nas removes its copy', everyMs: 500 })
  await writer.more()
  console.log(`nas fell silent: pi took over after ${seconds} s, without the last ${writer.lost()} commits\n${shown}`)
  await laptop.json('move', 'sqlite', 'nas')
  const lost = writer.lost()
  await writer.more()
  assert.equal(writer.lost(), lost)
  assert.ok((await instancesOf(laptop, 'sqlite'))[0]?.failover, 'a move keeps failover')
  console.log(await says(laptop, 'volume', 'show', 'sqlite'))
}

/** Commits until disposed, through a client that reads SQL and is started again whenever it ends. */
function write([program = '', ...args]: string[], over: AbortController) {
  const acknowledged: number[] = []
  const pausesMs: number[] = []
  let lastMs = performance.now()
  const session = async () => {
    const client = spawn(program, args, { stdio: ['pipe', 'pipe', 'ignore'], signal: over.signal })
    client.stdin.on('error', () => undefined).write(TABLE + COMMIT)
    let [number, sentMs] = [0, performance.now()]
    // SQLite prints the number before it commits, so only the 0 after it counts.
    createInterface(client.stdout).on('line', (line) => {
      if (line !== '0') number = Number(line)
      else {
        acknowledged.push(number)
        const nowMs = performance.now()
        pausesMs.push(Math.round(nowMs - lastMs))
        lastMs = nowMs
        sentMs = Math.max(nowMs, sentMs + EVERY_MS)
        setTimeout(() => client.stdin.write(COMMIT), sentMs - nowMs)
      }
    })
    await once(client, 'close').catch(() => undefined)
  }
  void (async () => {
    while (!over.signal.aborted) await session().then(() => delay(EVERY_MS))
  })()
  return {
    acknowledged,
    /** Between two commits, since the last call. */
    longestPauseMs: () => Math.max(...pausesMs.splice(0)),
    lost: () => acknowledged.length - new Set(acknowledged).size,
    async more() {
      const wanted = acknowledged.length + 60
      await until(() => acknowledged.length >= wanted, { what: 'more commits', ms: WAIT_MS_MAX })
    },
    [Symbol.dispose]: () => over.abort(),
  }
}
