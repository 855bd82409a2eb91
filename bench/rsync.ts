/**
 * `agent publish` and `agent get` against rsync over ssh, between hosts in network namespaces. Both sides of each share
 * this machine's cores. Our time includes syncing to disk, and rsync's includes its login but no sync.
 *
 * `--cases=copy,update,text,crowd` chooses what is measured, `--folders=A,B` gives other real folders, and `--turns=N`
 * the number of runs.
 */
import { execFileSync } from 'node:child_process'
import * as fs from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Bundle, RealAgent, run } from '../test/support/agents.ts'
import { type Bench, isQuick, listOption, type Report, type Result, scaled, timed } from './support/harness.ts'
import { canMakeLan, Lan, type LanHost } from './support/lan.ts'
import { writeRandomFile } from './support/random.ts'
import { SshServer } from './support/ssh.ts'

const MB = 1_000_000
const TURNS = Number(listOption('turns')?.[0] ?? (isQuick ? 1 : 3))
const FOLDERS = listOption('folders') ?? ['/usr/include', '/usr/share']
const SCATTERED_EDITS = 150

type Setting = { report: Report; bundle: Bundle; top: string }
type Cost = { ms: number; kb: number }
type Job = { source: string; receivers?: number; rate?: string; rsyncFlags?: string[]; change?: () => void }

export const bench: Bench = {
  name: 'rsync',
  question: 'How do publish and get compare with rsync?',
  minutesMax: 60,
  async run(report) {
    if (!canMakeLan() || (await run('rsync', ['--version'])).code !== 0) return report.note('It needs root and rsync.')
    using top = fs.mkdtempDisposableSync(join(tmpdir(), 'undernet-rsync-'))
    using bundle = await Bundle.build()
    for (const [name, measure] of Object.entries({ copy, update, text, crowd }))
      if (listOption('cases')?.includes(name) ?? true) await measure({ report, bundle, top: top.path })
  },
}

async function copy(setting: Setting): Promise<void> {
  for (const source of FOLDERS) await compare(setting, source, { source }, 'ms', { timesAtMost: 1.5 })
  for (const sizeMb of [scaled(50), scaled(1_000)]) {
    const { folder, file } = await randomFile(setting, sizeMb)
    await compare(setting, `a file of ${sizeMb} MB`, { source: file }, 'ms', { timesAtMost: 1.2 })
    await compare(setting, 'the same in a folder', { source: folder }, 'ms', { timesAtMost: 1.2 })
  }
}

async function update(setting: Setting): Promise<void> {
  for (const sizeMb of [scaled(20), scaled(200)]) {
    const { folder, file } = await randomFile(setting, sizeMb)
    const change = () => fs.writeFileSync(file, Buffer.concat([Buffer.from('0123456789'), fs.readFileSync(file)]))
    await compare(setting, `ten bytes inserted into ${sizeMb} MB`, { source: file, change }, 'KB', { atMost: 3_000 })
    await compare(setting, 'the same in a folder', { source: folder, change }, 'KB', { atMost: 3_000 })
  }
  for (const sizeMb of [scaled(8), scaled(56)]) {
    const { folder, file, rows } = dump(setting, sizeMb)
    let round = 0
    const change = () => {
      round++
      for (let nth = 0; nth < SCATTERED_EDITS; nth++) rows[(nth * 104_729 + round * 7_919) % rows.length] += ' edited'
      fs.writeFileSync(file, rows.join('\n'))
    }
    const what = `${SCATTERED_EDITS} rows edited in a dump of ${sizeMb} MB`
    await compare(setting, what, { source: file, change }, 'KB', { timesAtMost: 0.5 })
    await compare(setting, 'the same in a folder', { source: folder, change }, 'KB', { timesAtMost: 0.5 })
  }
}

async function text(setting: Setting): Promise<void> {
  for (const sizeMb of [scaled(5), scaled(50)]) {
    const job = { source: dump(setting, sizeMb).folder, rate: '50mbit', rsyncFlags: ['-z'] }
    await compare(setting, `${sizeMb} MB of text at 50 Mbit/s`, job, 'ms', { timesAtMost: 1.1 })
  }
}

async function crowd(setting: Setting): Promise<void> {
  const { folder, file } = await randomFile(setting, scaled(200))
  for (const [what, source] of Object.entries({ 'a file': file, 'the same in a folder': folder })) {
    const job = { source, receivers: 4, rate: '100mbit' }
    await compare(setting, `${what}, to four machines at 100 Mbit/s`, job, 'ms', { timesAtMost: 0.33 })
  }
}

async function compare(setting: Setting, what: string, job: Job, unit: 'ms' | 'KB', goal: NonNullable<Result['goal']>) {
  const turns: { ours: Cost; theirs: Cost }[] = []
  for (let turn = 0; turn < TURNS; turn++) turns.push(await measure(setting, job))
  const of = (who: 'ours' | 'theirs') => turns.map((turn) => (unit === 'ms' ? turn[who].ms : turn[who].kb))
  const against = { what: ['rsync', ...(job.rsyncFlags ?? [])].join(' '), samples: of('theirs') }
  setting.report.result({ what, samples: of('ours'), unit, against, goal })
}

/** With new agents. If the job has a change, the result is that of the transfer after it. */
async function measure({ bundle, top }: Setting, { source, receivers = 1, rate, rsyncFlags = [], change }: Job) {
  await using stack = new AsyncDisposableStack()
  const to = stack.use(fs.mkdtempDisposableSync(join(top, 'to-'))).path
  const lan = stack.use(new Lan(2, 1 + receivers))
  const [far, ...nears] = lan.hosts as [LanHost, LanHost]
  const ssh = stack.use(await SshServer.start({ far, near: nears[0] }, { runsCommands: true }))
  if (ssh === undefined) throw new Error('OpenSSH is not installed')
  const agents: RealAgent[] = []
  for (const [nth, { namespace, address }] of lan.hosts.entries()) {
    const env = { ...bundle.env, XDG_CACHE_HOME: to }
    const options = { name: `host-${nth}`, entry: bundle.entry, env, namespace, listen: `/ip4/${address}/tcp/0` }
    const agent = stack.use(await RealAgent.start(options))
    if (agents[0]) await agent.json('join', (await agents[0].json<{ token: string }>('invite')).token)
    else await agent.json('network', 'create', 'home')
    agents.push(agent)
  }
  const [publisher, ...others] = agents as [RealAgent]
  const ours = async () => {
    await publisher.json('publish', source, '--name', 'it')
    const get = (agent: RealAgent) => agent.json('get', 'it', '--to', join(to, agent.name), ...(change ? ['-u'] : []))
    await Promise.all(others.map(get))
  }
  const rsync = async ({ namespace }: LanHost) => {
    const words = ['-a', ...rsyncFlags, '-e', ssh.client.join(' '), `${ssh.address}:${source}`, `${to}/${namespace}/`]
    const { code, stderr } = await run('ip', ['netns', 'exec', namespace, 'rsync', ...words])
    if (code !== 0) throw new Error(`rsync failed: ${stderr}`)
  }
  const theirs = () => Promise.all(nears.map(rsync))
  const costOf = async (work: () => Promise<unknown>): Promise<Cost> => {
    execFileSync('sync', ['--file-system', to])
    const before = lan.bytes(far)
    return { ms: await timed(work), kb: (lan.bytes(far) - before) / 1_000 }
  }
  if (change) {
    await Promise.all([ours(), theirs()])
    change()
  }
  if (rate) lan.limit(far, rate)
  return { theirs: await costOf(theirs), ours: await costOf(ours) }
}

async function randomFile({ top }: Setting, sizeMb: number) {
  const folder = fs.mkdtempSync(join(top, 'from-'))
  await writeRandomFile(join(folder, 'file'), sizeMb * MB, sizeMb)
  return { folder, file: join(folder, 'file') }
}

/** Rows as a database would dump them. */
function dump({ top }: Setting, sizeMb: number) {
  const rows = Array.from({ length: (sizeMb * MB) / 100 }, (_, id) => {
    const mixed = Math.imul(id, 0x9e37_79b1) >>> 0
    const date = new Date(1.7e12 + 1_000 * (mixed % 1e8)).toISOString()
    return `INSERT INTO orders VALUES (${id}, 'customer-${mixed % 50_000}', '${date}', ${mixed % 99_991}, 'shipped');`
  })
  const folder = fs.mkdtempSync(join(top, 'from-'))
  fs.writeFileSync(join(folder, 'dump.sql'), rows.join('\n'))
  return { folder, file: join(folder, 'dump.sql'), rows }
}
