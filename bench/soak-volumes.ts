/**
 * `npm run soak -- volumes`: the long checks of volumes, in about ten minutes, on three agents in network namespaces with real root helpers.
 * SQLite and PostgreSQL move money between accounts all the time, so a torn or stale copy shows in the sums. Needs root, btrfs-progs,
 * iproute2, nftables and PostgreSQL. `-- volumes size partition` runs only those parts.
 */
import { type ChildProcess, execFileSync, spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { chownSync, globSync, mkdirSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { run, until } from '../test/agents.ts'
import { allSee, refuses, says } from '../test/cluster/members.ts'
import { commit, committed, openVolumeLab, type VolumeLab } from '../test/lab/volume-lab.ts'
import { Bridge } from './bridge.ts'

const NODES = ['nas', 'pi', 'box'] as const
type Node = (typeof NODES)[number]
type Net = VolumeLab<Node>
const KILLS = 20
const DAY_MS = 86_400_000
const MB = 1_000_000
const POSTGRES = globSync('/usr/lib/postgresql/*/bin').at(-1) ?? ''
const POSTGRES_UID = Number(execFileSync('id', ['-u', 'postgres']))
/** Prints the number of each commit once it is durable. */
const SQLITE_WRITER = `
  const db = new (require('node:sqlite').DatabaseSync)(process.argv[1])
  db.exec('PRAGMA journal_mode = ' + process.argv[2] + '; PRAGMA synchronous = FULL')
  db.exec('CREATE TABLE IF NOT EXISTS accounts (id INTEGER PRIMARY KEY, balance, note); CREATE TABLE IF NOT EXISTS log (n INTEGER PRIMARY KEY)')
  const add = db.prepare('INSERT INTO accounts VALUES (?1, ?2, zeroblob(200)) ON CONFLICT DO UPDATE SET balance = balance + ?2')
  setInterval(() => {
    db.exec('BEGIN')
    for (const amount of [7, -7, 3, -3]) add.run(Math.floor(Math.random() * 20000), amount)
    const { n } = db.prepare('INSERT INTO log VALUES (NULL) RETURNING n').get()
    db.exec('COMMIT')
    require('node:fs').writeSync(1, n + '\\n')
  }, 50)`

let hasFailed = false
const PARTS = { size, partition, clocks, kills }
const chosen = process.argv.slice(3)
{
  using bridge = new Bridge('volumes', NODES)
  const machineOf = (node: Node) => bridge.placeOf(node)
  await using net = await openVolumeLab({ nas: machineOf('nas'), pi: machineOf('pi'), box: machineOf('box') })
  for (const [name, part] of Object.entries(PARTS))
    if (chosen.length === 0 || chosen.includes(name)) await part(net, bridge)
}
process.exit(hasFailed ? 1 : 0)

/** What a copy fetches, counted on its network interface. */
async function size(net: Net, bridge: Bridge<Node>): Promise<void> {
  const startMs = performance.now()
  await says(net.agents.nas, 'volume', 'create', 'size', '--size', '512MiB', '--copies', '2')
  await net.when('box', 'size', ({ goodCopies }) => goodCopies === 2)
  holds(`2 of 2 copies ${secondsSince(startMs)} s after create (goal: 10)`, performance.now() - startMs < 10_000)
  {
    using db = new DatabaseSync(join(await net.pathOf('nas', 'size'), 'big.sqlite'))
    db.exec('CREATE TABLE notes (id INTEGER PRIMARY KEY, uuid TEXT UNIQUE, body BLOB)')
    const insert = db.prepare(`WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
      INSERT INTO notes (uuid, body) SELECT hex(randomblob(16)), randomblob(300) FROM n`)
    insert.run(200_000)
    const firstMs = performance.now()
    await says(net.agents.nas, 'volume', 'save', 'size')
    print(`two first copies of 80 MB took ${secondsSince(firstMs)} s`)
    const before = bridge.receivedBytes('pi')
    insert.run(1_000)
    await says(net.agents.nas, 'volume', 'save', 'size')
    const megabytes = (bridge.receivedBytes('pi') - before) / MB
    holds(`1,000 inserts with random keys: a copy fetched ${megabytes.toFixed(1)} MB (goal: under 6)`, megabytes < 6)
  }
  writeFileSync(join(await net.pathOf('nas', 'size'), 'film'), randomBytes(150 * MB))
  const before = bridge.receivedBytes('pi')
  const fetched = () => (bridge.receivedBytes('pi') - before) / MB
  await until(() => fetched() > 60, { what: 'pi fetches', ms: 120_000, everyMs: 20 })
  bridge.cut('pi')
  await net.when('pi', 'size', ({ writer }) => !writer?.isOnline)
  bridge.heal('pi')
  await net.when('nas', 'size', ({ holders }) => holders.every(({ isCurrent }) => isCurrent))
  holds(`a transfer of 150 MB that was cut after 60 took ${fetched().toFixed(0)} MB in all`, fetched() < 190)
  await says(net.agents.nas, 'volume', 'rm', 'size')
}

async function partition(net: Net, bridge: Bridge<Node>, name = 'split', afterCopies = async () => {}): Promise<void> {
  await says(net.agents.nas, 'volume', 'create', name, '--size', '256MiB', '--copies', '2')
  commit(await net.pathOf('nas', name), 'before')
  await says(net.agents.nas, 'volume', 'save', name)
  await afterCopies()
  const path = await net.pathOf('nas', name)
  bridge.cut('pi')
  await net.when('pi', name, ({ writer }) => !writer?.isOnline)
  if (name === 'split') print(await refuses(net.agents.pi, 'volume', 'attach', name))
  print(await says(net.agents.pi, 'volume', 'attach', name, '--anyway'))
  commit(await net.pathOf('pi', name), 'on pi')
  commit(path, 'on nas')
  bridge.heal('pi')
  for (const node of NODES)
    await net.when(node, name, ({ writer, branches: [branch], snapshots, goodCopies }) => {
      const copies = snapshots.find((one) => one.name === branch?.snapshot)?.holders.length ?? 0
      return writer?.node === 'pi' && branch?.name === 'nas' && copies >= 2 && goodCopies === 2
    })
  const main = committed(await net.pathOf('pi', name)).join()
  await says(net.agents.pi, 'volume', 'restore', `${name}@nas`)
  const branch = committed(await net.pathOf('pi', name)).join()
  holds(
    `${name}: all agree on "${main}" and the branch "${branch}"`,
    main === 'before,on pi' && branch === 'before,on nas',
  )
  await says(net.agents.pi, 'volume', 'rm', name)
}

/** Certificates are not valid before they were issued, so instead of one clock going back, the others go forward. */
async function clocks(net: Net, bridge: Bridge<Node>): Promise<void> {
  await partition(net, bridge, 'clocks', async () => {
    await net.restart('box', { aheadMs: DAY_MS })
    await net.restart('nas', { aheadMs: 2 * DAY_MS })
    await net.when('nas', 'clocks', ({ goodCopies }) => goodCopies === 2)
  })
  for (const node of NODES) await net.restart(node, { aheadMs: 2 * DAY_MS })
}

/** Each round, the writer loses power and its disk, and the next node goes on. */
async function kills(net: Net): Promise<void> {
  await allSee(Object.values(net.agents), [...NODES])
  await says(net.agents.nas, 'volume', 'create', 'db', '--size', '1GiB', '--copies', '2')
  const attachSeconds: number[] = []
  let saved = { wal: 0, delete: 0, postgres: 0 }
  let right = 0
  for (let round = 0; round <= KILLS; round++) {
    const [node = 'nas', next = 'pi'] = [NODES[round % 3], NODES[(round + 1) % 3]]
    const path = await net.pathOf(node, 'db')
    await using postgres = await startPostgres(path, round === 0)
    if (round > 0) {
      const found = {
        wal: checkSqlite(join(path, 'WAL')),
        delete: checkSqlite(join(path, 'DELETE')),
        postgres: postgres.check(),
      }
      const isRight = found.wal >= saved.wal && found.delete >= saved.delete && found.postgres >= saved.postgres
      print(`round ${round} on ${node}: saved ${JSON.stringify(saved)}, found ${JSON.stringify(found)}`)
      right += Number(isRight)
    }
    if (round === KILLS) break
    await using wal = startSqlite(join(path, 'WAL'), 'WAL')
    await using rollback = startSqlite(join(path, 'DELETE'), 'DELETE')
    postgres.load()
    await net.when(node, 'db', ({ goodCopies }) => goodCopies === 2)
    await until(() => wal.last() > saved.wal + 20 && rollback.last() > saved.delete + 20, {
      what: 'commits',
      ms: 60_000,
    })
    saved = { wal: wal.last(), delete: rollback.last(), postgres: postgres.check() }
    await says(net.agents[node], 'volume', 'save', 'db', '--copies', '2')
    await net.agents[node].end('SIGKILL')
    for (const one of [wal, rollback, postgres]) await one[Symbol.asyncDispose]()
    await net.helpers[node]?.restart({ reboot: true })
    const images = net.helpers[node]?.imageDirectory ?? ''
    for (const file of readdirSync(images)) rmSync(join(images, file))
    for (const other of NODES) if (other !== node) await net.when(other, 'db', ({ writer }) => !writer?.isOnline)
    const startMs = performance.now()
    await says(net.agents[next], 'volume', 'attach', 'db')
    attachSeconds.push(Number(secondsSince(startMs)))
    await net.restart(node)
  }
  holds(`${right} of ${KILLS} takeovers had all three databases whole, with every saved commit`, right === KILLS)
  attachSeconds.sort((a, b) => a - b)
  holds(
    `attach took ${attachSeconds[KILLS / 2]} s, at most ${attachSeconds.at(-1)} (goal: 2)`,
    (attachSeconds[KILLS / 2] ?? 0) < 2,
  )
}

function startSqlite(file: string, journal: string) {
  const child = spawn(process.execPath, ['--no-warnings', '-e', SQLITE_WRITER, file, journal], {
    stdio: ['ignore', 'pipe', 'inherit'],
  })
  let last = 0
  child.stdout.on('data', (lines: Buffer) => {
    last = Number(lines.toString().trim().split('\n').at(-1))
  })
  return { last: () => last, [Symbol.asyncDispose]: () => end(child, 'SIGKILL') }
}

/** The number of commits, or -1 if the database is torn. */
function checkSqlite(file: string): number {
  using db = new DatabaseSync(file)
  const value = (sql: string) => Object.values(db.prepare(sql).get() ?? {})[0]
  const isWhole = value('PRAGMA integrity_check') === 'ok' && value('SELECT sum(balance) FROM accounts') === 0
  return isWhole && value('SELECT max(n) - count(*) FROM log') === 0 ? Number(value('SELECT count(*) FROM log')) : -1
}

/** Only root can enter the volume's path, so the server sees it at /mnt, in a mount namespace of its own. */
async function startPostgres(volume: string, isNew: boolean) {
  const directory = join(volume, 'postgres')
  const socket = `@undernet-soak-${process.pid}`
  if (isNew) mkdirSync(directory, { mode: 0o700 })
  chownSync(directory, POSTGRES_UID, 0)
  const asPostgres = (program: string, ...words: string[]) => {
    const script = `mount --bind "$0" /mnt && cd / && exec setpriv --reuid ${POSTGRES_UID} "$@"`
    return ['--mount', 'sh', '-c', script, directory, join(POSTGRES, program), '-D', '/mnt', ...words]
  }
  if (isNew) execFileSync('unshare', asPostgres('initdb', '--auth', 'trust', '--wal-segsize', '1', '--no-locale'))
  rmSync(join(directory, 'postmaster.pid'), { force: true })
  const server = spawn('unshare', asPostgres('postgres', '-h', '', '-k', socket), { stdio: 'ignore' })
  const client = ['-h', socket, '-U', 'postgres', 'postgres']
  await until(async () => (await run(join(POSTGRES, 'pg_isready'), client.slice(0, 2))).code === 0, {
    what: 'PostgreSQL',
    ms: 60_000,
  })
  if (isNew) execFileSync(join(POSTGRES, 'pgbench'), ['-i', '-q', ...client], { stdio: 'ignore' })
  return {
    /** Ends when the server does. */
    load: () => void spawn(join(POSTGRES, 'pgbench'), ['-n', '-R', '20', '-T', '600', ...client], { stdio: 'ignore' }),
    /** The number of commits, or -1 if the sums differ. */
    check(): number {
      const sum = (table: string, column: string) => `(SELECT coalesce(sum(${column}), 0) FROM pgbench_${table})`
      const isWhole = `${sum('accounts', 'abalance')} = ${sum('history', 'delta')} AND ${sum('branches', 'bbalance')} = ${sum('history', 'delta')}`
      const sql = `SELECT CASE WHEN ${isWhole} THEN (SELECT count(*) FROM pgbench_history) ELSE -1 END`
      return Number(execFileSync(join(POSTGRES, 'psql'), ['-Atc', sql, ...client]))
    },
    [Symbol.asyncDispose]: () => end(server, 'SIGQUIT'),
  }
}

async function end(child: ChildProcess, signal: NodeJS.Signals): Promise<void> {
  if (child.kill(signal)) await once(child, 'exit')
}

function secondsSince(startMs: number): string {
  return ((performance.now() - startMs) / 1_000).toFixed(1)
}

function holds(what: string, isTrue: boolean): void {
  hasFailed ||= !isTrue
  print(`${isTrue ? 'ok' : 'FAILED'}: ${what}`)
}

function print(line: string): void {
  process.stdout.write(`${line}\n`)
}
