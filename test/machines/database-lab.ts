/**
 * PostgreSQL with failover on three machines that boot, on a volume with two copies. A writer on one machine commits twenty rows a second through
 * the service's name, and each row that the server has acknowledged must be there afterwards.
 */
import { spawn } from 'node:child_process'
import { globSync, writeFileSync } from 'node:fs'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import type { InstanceList, InstanceView } from '../../agent/features/apps/schemas.ts'
import type { VolumeView } from '../../agent/features/volumes/schemas.ts'
import { until } from '../support/agents.ts'
import type { Machine } from './machine.ts'
import { ThreeMachines } from './three-machines.ts'

const SOON_MS_MAX = 180_000
const PSQL = 'PGCONNECT_TIMEOUT=3 psql -qAt -v ON_ERROR_STOP=1 postgres://postgres@pg.home.internal/postgres'
const INSERT = 'INSERT INTO log VALUES (gen_random_uuid()) RETURNING key \\watch 0.05'
/** Runs on a machine, with the directory of PostgreSQL's programs as its argument. The image gets them with their libraries. */
const PUSH_IMAGE = String.raw`
  mkdir -p /tmp/image/bin /tmp/image/etc /tmp/image/data /tmp/image/tmp; cd /tmp/image
  libraries=$(ldd $1/postgres $1/initdb $1/pg_isready | grep -o '/[^ :]*\.so[^ ]*' | sort -u)
  cp -RL --parents $1/postgres $1/initdb $1/pg_isready $1/../lib/plpgsql.so $1/../lib/dict_snowball.so $libraries /usr/share/postgresql/*/[a-m]* /usr/share/postgresql/*/[p-z]* /usr/share/zoneinfo/UTC .
  cp /bin/busybox bin/sh; echo postgres:x:70:70::/tmp:/bin/sh >etc/passwd; chown 70:70 data; chmod 1777 tmp; tar -cf /tmp/image.tar .
  skopeo --insecure-policy copy -q --dest-tls-verify=false tarball:/tmp/image.tar docker://127.0.0.1:7478/home/postgres:1`

export type DatabaseLab = Awaited<ReturnType<typeof openDatabaseLab>>

export async function openDatabaseLab(say: (line: string) => void = () => undefined) {
  await using stack = new AsyncDisposableStack()
  const { all, shared, packages } = stack.use(
    await ThreeMachines.open(say, { debian: 12, runsContainers: true, diskGiB: 2 }),
  )
  const [first, ...others] = all
  const setUp = `dpkg -i ${packages.file}; agent install --dns --run --volumes`
  await Promise.all(all.map((machine) => machine.does('sh', '-ec', setUp)))
  await first.does('agent', 'network', 'create', 'home', '--as', first.name)
  writeFileSync(join(shared, 'token'), await first.does('agent', 'invite', '--uses', '2'), { mode: 0o600 })
  await Promise.all(others.map((one) => one.does('agent', 'join', '--file', '/mnt/token', '--as', one.name)))

  const bin = `/${globSync('usr/lib/postgresql/*/bin', { cwd: first.path('/') })[0]}`
  await first.does('sh', '-ec', PUSH_IMAGE, 'sh', bin)
  const server = `export PGDATA=/data/pg PATH=${bin}
    [ -d $PGDATA ] || { initdb -N -A trust --no-locale && echo 'host all all all trust' >>$PGDATA/pg_hba.conf; }
    postgres -h 0.0.0.0 -k /tmp & trap 'kill -INT $!; wait; exit' TERM; wait`
  const app = ['--image', 'postgres:1', '--name', 'pg', '--user', '70:70', '-v', 'db:/data', '--offer', '5432']
  const health = ['--health', `${bin}/pg_isready -h 127.0.0.1`]
  await first.does('agent', 'volume', 'create', 'db', '--size', '400MiB', '--copies', '2')
  const deploy = () => first.does('agent', 'run', ...app, ...health, '--failover', '--', '/bin/sh', '-c', server)
  await deploy()
  await sql(first, 'CREATE TABLE log (key uuid PRIMARY KEY)')
  const owned = stack.move()

  /** Resolves with the newest instance once a machine's view of it satisfies the condition. */
  async function whenApp(on: Machine, condition: (one: InstanceView) => unknown): Promise<InstanceView> {
    let seen = ''
    const found = async () => {
      const { code, stdout, stderr } = await on.run('agent', 'ps', 'pg', '--json')
      seen = stdout + stderr
      const [one] = code === 0 ? (JSON.parse(stdout) as InstanceList).instances : []
      return one !== undefined && Boolean(condition(one)) && one
    }
    const what = () => `${on.name}: ${String(condition)}: ${seen}`
    return (await until(found, { what, ms: SOON_MS_MAX, everyMs: 1_000 })) as InstanceView
  }

  return {
    all,
    deploy,
    whenApp,
    /** Waits until the app is healthy, with both standbys and both copies. `client` is the last in line to take over. */
    async ready() {
      const { node } = await whenApp(first, (one) => one.state === 'healthy' && one.failover?.standbys.length === 2)
      const holder = all.find(({ name }) => name === node) as Machine
      const hasCopies = async () => (await holder.asks<VolumeView>('volume', 'show', 'db')).goodCopies === 2
      await until(hasCopies, { what: 'db has two copies', ms: SOON_MS_MAX, everyMs: 1_000 })
      const [standby, client] = all.filter((one) => one !== holder) as [Machine, Machine]
      return { holder, standby, client }
    },
    [Symbol.asyncDispose]: () => owned.disposeAsync(),
  }
}

export class Writer implements AsyncDisposable {
  readonly #machine: Machine
  readonly #rows: { key: string; atMs: number }[] = []

  constructor(machine: Machine) {
    this.#machine = machine
    const loop = `while :; do echo '${INSERT}' | ${PSQL}; sleep 0.2; done`
    const [program, ...words] = machine.words(
      'systemd-run',
      '-q',
      '--pipe',
      '--collect',
      '--unit=writer',
      'bash',
      '-c',
      loop,
    )
    const { stdout } = spawn(program, words, { stdio: ['ignore', 'pipe', 'ignore'] })
    createInterface({ input: stdout }).on('line', (key) => key && this.#rows.push({ key, atMs: performance.now() }))
  }

  get acknowledged(): number {
    return this.#rows.length
  }

  get longestPauseMs(): number {
    return Math.round(Math.max(...this.#rows.map(({ atMs }, at) => atMs - (this.#rows[at - 1]?.atMs ?? atMs))))
  }

  /** Resolves once this many further rows are acknowledged. */
  async more(count = 20): Promise<void> {
    const goal = this.#rows.length + count
    await until(() => this.#rows.length >= goal, { what: `${count} more commits`, ms: SOON_MS_MAX + count * 200 })
  }

  /** The number of acknowledged rows that the database lacks. */
  async missing(): Promise<number> {
    const acknowledged = this.#rows.map(({ key }) => key)
    const stored = new Set((await sql(this.#machine, 'SELECT key FROM log')).split('\n'))
    return acknowledged.filter((key) => !stored.has(key)).length
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#machine.run('systemctl', 'stop', 'writer')
  }
}

/** Fills the disk with the agent's state, its images and Podman's storage, including root's share. Resolves with what frees it. */
export async function fillDisk(machine: Machine): Promise<() => Promise<unknown>> {
  const fill = 'for size in 64M 1M 4K; do while fallocate -l $size $(mktemp -p /var/lib/filler); do :; done; done'
  await machine.run('sh', '-c', `mkdir /var/lib/filler; ${fill}`)
  const free = await machine.does('stat', '-fc', '%a', '/var/lib')
  if (free !== '0') throw new Error(`${machine.name} still has ${free} free blocks`)
  return () => rm(join(machine.library, 'filler'), { recursive: true })
}

async function sql(machine: Machine, query: string): Promise<string> {
  let said = ''
  const answered = async () => {
    const { code, stdout, stderr } = await machine.run('sh', '-c', `${PSQL} -c "$0"`, query)
    said = stderr
    return code === 0 && { stdout }
  }
  const what = () => `${query}: ${said}`
  return ((await until(answered, { what, ms: SOON_MS_MAX, everyMs: 500 })) as { stdout: string }).stdout
}
