/**
 * `npm run soak -- volumes`: the long checks of volumes, in about a quarter of an hour, on three agents in network namespaces with real root helpers.
 * SQLite and PostgreSQL move money between accounts all the time, so a torn or stale copy shows in the sums. Needs root, btrfs-progs,
 * iproute2, nftables, fuse3 and PostgreSQL. `-- volumes size partition` runs only those parts.
 */
import { type ChildProcess, execFileSync, spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import {
  chownSync,
  globSync,
  mkdirSync,
  mkdtempDisposableSync,
  mkdtempSync,
  readdirSync,
  rmdirSync,
  rmSync,
  statSync,
  writeFileSync,
} from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { setTimeout as delay } from 'node:timers/promises'
import { Bridge } from '../../bench/support/bridge.ts'
import { allSee, refuses, says } from '../cluster/members.ts'
import { commit, committed, openVolumeLab, type VolumeLab } from '../lab/volume-lab.ts'
import { run, until } from '../support/agents.ts'

const NODES = ['nas', 'pi', 'box'] as const
type Node = (typeof NODES)[number]
type Net = VolumeLab<Node>
const KILLS = 20
const SNAPSHOTS = 30
const SMALL = ['--size', '256MiB']
const MIB = 2 ** 20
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
const PARTS = { size, snapshots, partition, clocks, interrupted, odd, holder, revoked, full, kills }
const chosen = process.argv.slice(3)
for (const [name, part] of Object.entries(PARTS)) {
  if (chosen.length > 0 && !chosen.includes(name)) continue
  using bridge = new Bridge('volumes', NODES)
  await using disks = new AsyncDisposableStack()
  const machineOf = (node: Node) => ({ ...bridge.placeOf(node), ...(part === full && smallDisks(disks)) })
  await using net = await openVolumeLab({ nas: machineOf('nas'), pi: machineOf('pi'), box: machineOf('box') })
  await part(net, bridge)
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
  await says(net.agents.nas, 'volume', 'rm', 'size', '--yes')
}

/** Takes snapshots under three busy databases, and opens each on a member with a copy. */
async function snapshots(net: Net): Promise<void> {
  await says(net.agents.nas, 'volume', 'create', 'db', '--size', '1GiB', '--copies', '1')
  const path = await net.pathOf('nas', 'db')
  const acknowledged: Record<'wal' | 'delete' | 'postgres', number>[] = []
  {
    await using postgres = await startPostgres(path, true)
    await using wal = startSqlite(join(path, 'WAL'), 'WAL')
    await using rollback = startSqlite(join(path, 'DELETE'), 'DELETE')
    postgres.load()
    for (let nth = 0; nth < SNAPSHOTS; nth++) {
      const before = acknowledged.at(-1) ?? { wal: 0, delete: 0 }
      await until(() => wal.last() > before.wal + 5 && rollback.last() > before.delete + 5, { what: 'commits' })
      acknowledged.push({ postgres: postgres.check(), wal: wal.last(), delete: rollback.last() })
      await says(net.agents.nas, 'volume', 'snapshot', 'db', `s${nth}`)
    }
  }
  const [node] = await holderAndOther(net)
  await net.when(
    node,
    'db',
    (db) => db.snapshots.filter((one) => one.label && one.holders.length === 2).length === SNAPSHOTS,
  )
  await net.agents.nas.end('SIGKILL')
  // In memory, since PostgreSQL syncs every file before it recovers.
  using memory = mkdtempDisposableSync('/dev/shm/undernet-')
  const [opened, copy] = [net.lab.path('opened'), join(memory.path, 'copy')]
  let right = 0
  for (const [nth, before] of acknowledged.entries()) {
    await says(net.agents[node], 'volume', 'open', `db@s${nth}`, opened)
    const copied = await run('sh', [
      '-c',
      'cp -r "$0" "$1" && chown -R postgres "$1" && chmod -R u+w,go= "$1"',
      opened,
      copy,
    ])
    await says(net.agents[node], 'volume', 'close', opened)
    if (copied.code !== 0) throw new Error(copied.stderr)
    {
      await using postgres = await startPostgres(copy, false)
      right += Number(before.postgres >= 0 && postgres.check() >= before.postgres)
    }
    right += Number(checkSqlite(join(copy, 'WAL')) >= before.wal)
    right += Number(checkSqlite(join(copy, 'DELETE')) >= before.delete)
    rmSync(copy, { recursive: true })
  }
  print(`commits before the last snapshot: ${JSON.stringify(acknowledged.at(-1))}`)
  holds(
    `${right} of ${3 * SNAPSHOTS} databases in snapshots are whole, with every earlier commit`,
    right === 3 * SNAPSHOTS,
  )
}

async function partition(net: Net, bridge: Bridge<Node>, name = 'split', afterCopies = async () => {}): Promise<void> {
  await says(net.agents.nas, 'volume', 'create', name, ...SMALL, '--copies', '2')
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
  print(await says(net.agents.box, 'volume', 'show', name))
  const main = committed(await net.pathOf('pi', name)).join()
  await says(net.agents.pi, 'volume', 'restore', `${name}@nas`)
  const branch = committed(await net.pathOf('pi', name)).join()
  holds(
    `${name}: all agree on "${main}" and the branch "${branch}"`,
    main === 'before,on pi' && branch === 'before,on nas',
  )
  await says(net.agents.pi, 'volume', 'rm', name, '--yes')
}

/** Certificates are not valid before they were issued, so instead of one clock going back, the others go forward. */
async function clocks(net: Net, bridge: Bridge<Node>): Promise<void> {
  await partition(net, bridge, 'clocks', async () => {
    await net.restart('box', { aheadMs: DAY_MS })
    await net.restart('nas', { aheadMs: 2 * DAY_MS })
    await net.when('nas', 'clocks', ({ goodCopies }) => goodCopies === 2)
  })
}

/** Moves that break off after the writer has released the volume. The target's image is frozen, which holds each move at that point. */
async function interrupted(net: Net, bridge: Bridge<Node>): Promise<void> {
  await says(net.agents.nas, 'volume', 'create', 'db', ...SMALL, '--copies', '2')
  const written: string[] = []
  const write = async (node: Node, text: string) => {
    commit(await net.pathOf(node, 'db'), text)
    written.push(text)
    await says(net.agents[node], 'volume', 'save', 'db')
  }
  const stalledMove = async () => {
    const [image = ''] = globSync(`${net.helpers.pi?.mountDirectory}/images/*`)
    const frozen = new DisposableStack()
    execFileSync('fsfreeze', ['--freeze', image])
    frozen.defer(() => void execFileSync('fsfreeze', ['--unfreeze', image]))
    const command = new AbortController()
    const events = net.agents.box.client.events('volumes/db/attach', { node: 'pi', how: 'move' }, command.signal)
    Array.fromAsync(events).catch(() => undefined)
    await net.when('nas', 'db', ({ writer }) => writer === undefined)
    return { frozen, command }
  }
  const endsOn = async (node: Node | undefined, what: string) => {
    const { writer } = await net.when(
      'nas',
      'db',
      (db) => db.writer?.isOnline && db.goodCopies === 2 && db.writer.node === (node ?? db.writer.node),
    )
    const at = writer?.node as Node
    await write(at, what)
    const { branches } = await net.when(at, 'db', () => true)
    const isWhole = committed(await net.pathOf(at, 'db')).join() === written.join()
    holds(
      `${what}: it goes on on ${at}, with all ${written.length} commits and no branch`,
      isWhole && branches.length === 0,
    )
    await says(net.agents.nas, 'volume', 'move', 'db', 'nas')
    await write('nas', 'back')
  }
  const takenBack = async () => {
    const startMs = performance.now()
    await net.when('nas', 'db', ({ writer }) => writer?.node === 'nas')
    print(`nas took it back after ${secondsSince(startMs)} s`)
  }
  await write('nas', 'first')
  {
    using _frozen = (await stalledMove()).frozen
    await delay(35_000)
    holds('nas leaves a slow move alone', (await net.when('nas', 'db', () => true)).writer === undefined)
    await net.agents.pi.end('SIGKILL')
  }
  await net.restart('pi')
  await takenBack()
  await endsOn('nas', 'the target restarted')
  {
    using _frozen = (await stalledMove()).frozen
    await net.agents.pi.end('SIGKILL')
    await net.agents.nas.end('SIGKILL')
  }
  await net.restart('nas')
  await takenBack()
  await net.restart('pi')
  await endsOn('nas', 'both died')
  {
    const { frozen, command } = await stalledMove()
    using _frozen = frozen
    command.abort()
  }
  await endsOn(undefined, 'the command was killed')
  {
    using _frozen = (await stalledMove()).frozen
    bridge.cut('pi')
  }
  commit(await net.pathOf('pi', 'db'), 'unseen')
  written.push('unseen')
  await takenBack()
  bridge.heal('pi')
  await endsOn('pi', 'the target attached it out of sight')
}

/** Device nodes are copied. A path that btrfs cannot send is named as the reason, and the copies go on once it is gone. */
async function odd(net: Net): Promise<void> {
  const { nas } = net.agents
  await says(nas, 'volume', 'create', 'db', ...SMALL, '--copies', '2')
  const bury = `mkdir d; for n in $(seq 18); do mkdir up; mv d up/${'d'.repeat(250)}; mv up d; done`
  const cwd = await net.pathOf('nas', 'db')
  execFileSync('sh', ['-ec', `mknod disk b 8 1; ${bury}`], { cwd })
  print(await refuses(nas, 'volume', 'save', 'db'))
  const { summary } = await net.when('nas', 'db', ({ goodCopies }) => goodCopies === 0)
  holds(`a long path: "${summary}"`, /^0 of 2: nas.*: the volume has a path over/.test(summary))
  execFileSync('rm', ['-r', 'd'], { cwd })
  await net.when('nas', 'db', ({ goodCopies }) => goodCopies === 2)
  await says(nas, 'volume', 'move', 'db', 'pi')
  const { rdev } = statSync(join(await net.pathOf('pi', 'db'), 'disk'))
  holds('without it the copies go on, and a device node moves with the volume', rdev === 0x801)
}

/** box has only `volume:hold`, and in the end no grant at all. */
async function holder(net: Net): Promise<void> {
  await says(net.agents.nas, 'allow', 'box', 'volume:hold', 'db')
  await says(net.agents.nas, 'deny', 'box', 'volume:use', '*', '--yes')
  await says(net.agents.nas, 'volume', 'create', 'secret', ...SMALL, '--copies', '0')
  await says(net.agents.nas, 'volume', 'create', 'db', ...SMALL, '--copies', '2')
  const path = await net.pathOf('nas', 'db')
  commit(path, 'one')
  await says(net.agents.nas, 'volume', 'save', 'db')
  await net.when('pi', 'secret', () => true)
  const listed = await says(net.agents.box, 'volume', 'ls')
  holds(
    `box keeps a copy, and sees no other volume:\n${listed}`,
    /2 of 2: box, pi/.test(listed) && !listed.includes('secret'),
  )
  for (const words of ['move db box', 'attach db --anyway', 'snapshot db', 'restore db --at 0s --yes', 'rm db --yes'])
    print(`${words}: ${await refuses(net.agents.box, 'volume', ...words.split(' '))}`)
  print(`on nas, move db box: ${await refuses(net.agents.nas, 'volume', 'move', 'db', 'box')}`)
  await net.agents.pi.end('SIGKILL')
  commit(path, 'two')
  await says(net.agents.nas, 'volume', 'save', 'db', '--copies', '1')
  await net.agents.nas.end('SIGKILL')
  await net.restart('pi')
  await net.when('pi', 'db', ({ holders }) => holders.some(({ node, isOnline }) => node === 'box' && isOnline))
  print(await says(net.agents.pi, 'volume', 'attach', 'db', '--anyway'))
  const found = committed(await net.pathOf('pi', 'db')).join()
  holds(`pi goes on with "${found}", of which only box had the last`, found === 'one,two')
  print(await says(net.agents.pi, 'volume', 'save', 'db', '--copies', '1'))
}

/** The grace for a member that is offline is an hour, and must not apply. */
async function revoked(net: Net): Promise<void> {
  const { nas } = net.agents
  await says(nas, 'volume', 'create', 'db', ...SMALL, '--copies', '1')
  const [node, other] = await holderAndOther(net)
  const path = await net.pathOf('nas', 'db')
  const snapshotsOn = (on: Node) => globSync(`${net.helpers[on]?.mountDirectory}/images/*/snapshots/*/db.sqlite`).length
  await says(nas, 'member', 'revoke', node, '--yes')
  const startMs = performance.now()
  const { holders } = await net.when('nas', 'db', () => true)
  holds(
    `the copy on ${node} stops counting when it is revoked`,
    holders.every((one) => one.node !== node),
  )
  commit(path, 'afterwards')
  await net.when('nas', 'db', ({ summary }) => summary === `1 of 1: ${other}`)
  print(`${other} has a copy ${secondsSince(startMs)} s later`)
  await says(nas, 'volume', 'save', 'db')
  holds(
    `what is written afterwards reaches ${other}, and not ${node}`,
    snapshotsOn(other) > 0 && snapshotsOn(node) === 0,
  )
  // Nothing can stop it from using what it has.
  await says(net.agents[node], 'volume', 'attach', 'db', '--anyway')
  await net.restart(node)
  commit(path, 'later')
  await says(nas, 'volume', 'save', 'db')
  const { writer, branches } = await net.when(other, 'db', () => true)
  holds(`the members ignore that ${node} attaches its old copy`, writer?.node === 'nas' && branches.length === 0)
}

/** The disks of a member fill up after it has a copy: that of the images, and then that of the agent's state too. */
async function full(net: Net): Promise<void> {
  const { nas } = net.agents
  const fill = (directory = '') => run('sh', ['-c', 'cat /dev/zero >"$0/filler"', directory])
  await says(nas, 'volume', 'create', 'db', ...SMALL, '--copies', '1')
  const [node, other] = await holderAndOther(net)
  const path = await net.pathOf('nas', 'db')
  const around = join(net.helpers[node]?.imageDirectory ?? '', '..')
  await fill(around)
  writeFileSync(join(path, 'film'), Buffer.alloc(195 * MIB, 1))
  await says(nas, 'volume', 'save', 'db')
  const { summary } = await net.when('nas', 'db', ({ usedBytes = 0 }) => usedBytes > 192 * MIB)
  holds(`on a full disk, the copy still takes 195 MiB: "${summary}"`, summary === `1 of 1: ${node}`)

  // It misses the state in between, so it needs room for both films at once.
  await net.lab.end(net.agents[node])
  rmSync(join(path, 'film'))
  await net.when('nas', 'db', ({ usedBytes = 0 }) => usedBytes < 32 * MIB)
  writeFileSync(join(path, 'film'), Buffer.alloc(195 * MIB, 2))
  await says(nas, 'volume', 'save', 'db', '--copies', '0')
  await net.restart(node)
  const replaced = async (from: Node, to: Node) => {
    const { holders } = await net.when('nas', 'db', (db) => db.holders.some((one) => one.node === from && one.trouble))
    const trouble = holders.find((one) => one.node === from)?.trouble ?? ''
    await net.when('nas', 'db', (db) => db.summary === `1 of 1: ${to}`)
    await says(nas, 'volume', 'save', 'db')
    holds(`${from} says "${trouble}", and ${to} takes the copy`, /no room|full/.test(trouble))
  }
  await replaced(node, other)
  await until(async () => (await net.imagesOn(node)).length === 0, { what: `${node} gives up its old copy` })

  rmSync(join(around, 'filler'))
  await fill(net.agents[other].state)
  await using _writer = startSqlite(join(path, 'WAL'), 'WAL')
  await replaced(other, node)
  rmSync(join(net.agents[other].state, 'filler'))
  await net.when('nas', 'db', ({ holders, goodCopies }) => holders.length === 1 && goodCopies === 1)
  print('with room again, one copy is left')
}

function smallDisks(stack: AsyncDisposableStack) {
  const state = stack.adopt(mkdtempSync(join(tmpdir(), 'undernet-state-')), rmdirSync)
  execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=64M,mode=700', 'tmpfs', state])
  stack.defer(() => void execFileSync('umount', [state]))
  return { state, helper: { diskBytes: 400 * MIB } }
}

/** The member that has the one copy of `db`, and the member that has none. */
async function holderAndOther(net: Net): Promise<[Node, Node]> {
  const { holders } = await net.when('nas', 'db', ({ goodCopies }) => goodCopies === 1)
  return holders[0]?.node === 'pi' ? ['pi', 'box'] : ['box', 'pi']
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
