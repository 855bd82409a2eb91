/**
 * `npm run soak -- project [DIRECTORY]`: a blog of nginx, a Python app, PostgreSQL and Redis on three machines that boot, under load from the third.
 * It is redeployed ten times, its database's volume grows, and its machine loses power. The images are Debian's programs under the usual names.
 *
 * A DIRECTORY replaces the project. It needs the same name, services and volume, and a line `VERSION = "…"` in app/app.py.
 */
import assert from 'node:assert/strict'
import { execFileSync, spawn } from 'node:child_process'
import { cpSync, globSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { createInterface } from 'node:readline'
import { machineRoot } from '../machines/root.ts'
import { ThreeMachines } from '../machines/three-machines.ts'
import { until } from '../support/agents.ts'

const REDEPLOYS = 10
const BACK_MS_MAX = 60_000
const PACKAGES = 'nginx-light python3-psycopg2 python3-redis redis-server postgresql'

const PROJECT = {
  'compose.yaml': `name: blog
x-server: &server { restart: unless-stopped }
services:
  nginx:
    <<: *server
    image: nginx:1.27
    ports: ["8080:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: { web: { condition: service_healthy } }
  web:
    <<: *server
    build: app
    depends_on: { db: { condition: service_healthy }, redis: { condition: service_started } }
    healthcheck: { test: [CMD, curl, -fs, "http://localhost:8000/"], interval: 10s }
  db:
    <<: *server
    image: postgres:17
    volumes: [pgdata:/var/lib/postgresql/data]
    healthcheck: { test: pg_isready -h 127.0.0.1, interval: 10s, start_period: 1m }
  redis: { <<: *server, image: "redis:7" }
volumes: { pgdata: }`,
  'nginx.conf': 'events {} http { server { listen 80; location / { proxy_pass http://web:8000; } } }',
  'app/Dockerfile': 'FROM python:3\nCOPY app.py /\nCMD ["python3", "/app.py"]',
  'app/app.py': `import contextlib, http.server, signal, threading, psycopg2, redis
VERSION = "1"
class Blog(http.server.BaseHTTPRequestHandler):
    def reply(self, text):
        self.send_response(200); self.end_headers(); self.wfile.write(str(text).encode())
    def do_GET(self): self.reply(f"{VERSION} {redis.Redis('redis').incr('visits')}")
    def do_POST(self):
        with contextlib.closing(psycopg2.connect(host="db", user="postgres")) as db, db, db.cursor() as cursor:
            cursor.execute("create table if not exists posts (at timestamptz); insert into posts values (now())")
        self.reply("stored")
server = http.server.ThreadingHTTPServer(("", 8000), Blog)
signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
server.serve_forever()`,
}
const SURVIVAL = `x-undernet: { failover: true }
volumes: { pgdata: { x-undernet: { size: 300M, copies: 2 } } }`

/** Prints `ok` or the failure for each request. */
const LOAD = `import sys, threading, time, urllib.request
def ask(body):
    while True:
        try: urllib.request.urlopen("http://blog-nginx.home.internal:8080/", body, 20).read(); said = "ok"
        except Exception as error: said = repr(error)
        sys.stdout.write(("POST " if body else "GET ") + said + "\\n"); sys.stdout.flush(); time.sleep(0.1)
for body in (None, None, None, b"post"): threading.Thread(target=ask, args=(body,)).start()`

function imagesFrom(root: string): Record<string, string> {
  const postgres = `[ -e $PGDATA/PG_VERSION ] || { initdb -A trust && echo host all all all trust >>$PGDATA/pg_hba.conf; }; exec postgres -h 0.0.0.0 -k /tmp`
  return {
    'nginx:1.27': 'STOPSIGNAL SIGQUIT\nCMD ["nginx", "-g", "daemon off;"]',
    'python:3': 'CMD ["python3"]',
    'redis:7': 'VOLUME /data\nWORKDIR /data\nCMD ["redis-server", "--protected-mode", "no"]',
    'postgres:17': `ENV PGDATA=/var/lib/postgresql/data/pg PATH=/${globSync('usr/lib/postgresql/*/bin', { cwd: root })[0]}:/usr/bin
RUN install -d -o postgres /var/lib/postgresql/data\nUSER postgres\nSTOPSIGNAL SIGINT\nCMD ${JSON.stringify(['sh', '-c', postgres])}`,
  }
}

{
  const root = await machineRoot(console.log, 12, PACKAGES)
  await using machines = await ThreeMachines.open(console.log, { debian: 12, runsContainers: true, diskGiB: 6 })
  const { all, shared, packages } = machines
  const [first, second, third] = all
  const write = (name: string, text: string) => {
    mkdirSync(dirname(join(shared, name)), { recursive: true })
    writeFileSync(join(shared, name), text)
  }
  await Promise.all(
    all.map((one) => one.does('sh', '-ec', `dpkg -i ${packages.file}; agent install --dns --run --volumes`)),
  )
  await first.does('agent', 'network', 'create', 'home', '--as', first.name)
  writeFileSync(join(shared, 'token'), await first.does('agent', 'invite', '--uses', '2'), { mode: 0o600 })
  await Promise.all([second, third].map((one) => one.does('agent', 'join', '--file', '/mnt/token', '--as', one.name)))

  const unused = ['./dev/*', './usr/share/doc', './usr/share/locale', '*libLLVM*', '*libz3*', '*/bitcode']
  execFileSync('tar', ['-C', root, '-cf', join(shared, 'debian.tar'), ...unused.map((one) => `--exclude=${one}`), '.'])
  const push =
    'skopeo --insecure-policy copy -q --dest-tls-verify=false tarball:/mnt/debian.tar docker://127.0.0.1:7478/home/base:1'
  await first.does('sh', '-ec', push)
  for (const [name, steps] of Object.entries(imagesFrom(root))) {
    write('image/Containerfile', `FROM base:1\nENV PATH=/usr/sbin:/usr/bin\n${steps}\n`)
    await first.does('agent', 'build', '/mnt/image', '--name', name)
  }
  const given = process.argv.slice(2).find((word) => word.includes('/'))
  if (given) cpSync(given, join(shared, 'blog'), { recursive: true })
  else for (const [name, text] of Object.entries(PROJECT)) write(`blog/${name}`, text)
  write('blog/compose.override.yaml', SURVIVAL)
  const up = (...flags: string[]) => first.does('agent', 'up', '/mnt/blog', ...flags)
  console.log(await up('--node', first.name))

  const replies: { line: string; atMs: number }[] = []
  const [program, ...words] = third.words('systemd-run', '-q', '--pipe', '--collect', 'python3', '-c', LOAD)
  const load = spawn(program, words, { stdio: ['ignore', 'pipe', 'inherit'] })
  createInterface({ input: load.stdout }).on('line', (line) => replies.push({ line, atMs: performance.now() }))
  const served = async (afterMs: number) => {
    const firstOf = (line: string) => replies.find((one) => one.atMs > afterMs && one.line === line)?.atMs ?? Infinity
    const bothMs = () => Math.max(firstOf('GET ok'), firstOf('POST ok'))
    await until(() => bothMs() < Infinity, { what: () => `the site serves: ${replies.at(-1)?.line}`, ms: 300_000 })
    return bothMs()
  }
  const failuresOf = async (what: string, work: () => Promise<unknown>) => {
    const [from, startMs] = [replies.length, performance.now()]
    await work()
    const seconds = ((performance.now() - startMs) / 1_000).toFixed(1)
    await served(performance.now())
    const failed = replies.slice(from).filter(({ line }) => !line.endsWith(' ok'))
    console.log(
      `${what} in ${seconds} s: ${failed.length} of ${replies.length - from} requests failed`,
      ...new Set(failed.map(({ line }) => line)),
    )
    return failed.length
  }
  await served(0)

  const inRedeploys = await failuresOf(`${REDEPLOYS} redeploys`, async () => {
    for (let version = 2; version < 2 + REDEPLOYS; version++) {
      write(
        'blog/app/app.py',
        readFileSync(join(shared, 'blog/app/app.py'), 'utf8').replace(/^VERSION = .*/m, `VERSION = "v${version}"`),
      )
      await up()
      assert.match(
        await third.does('curl', '-fsS', 'http://blog-nginx.home.internal:8080/'),
        new RegExp(`v${version} `),
      )
    }
  })
  const size = async () =>
    (await first.does('agent', 'exec', 'blog-db', '--', 'df', '-h', '--output=size', '/var/lib/postgresql/data'))
      .split(/\s+/)
      .at(-1)
  const before = await size()
  const inGrowth = await failuresOf('a volume grown', () =>
    third.does('agent', 'volume', 'set', 'blog--pgdata', '--size', '600MiB'),
  )
  console.log(`  from ${before} to ${await size()}`)

  const cutMs = performance.now()
  await first.cutPower()
  const backMs = (await served(performance.now() + 1_000)) - cutMs
  console.log(
    `power cut: reads and writes are back after ${(backMs / 1_000).toFixed(1)} s\n${await third.does('agent', 'ps')}`,
  )
  assert.deepEqual(
    { inRedeploys, inGrowth, isBackInTime: backMs < BACK_MS_MAX },
    { inRedeploys: 0, inGrowth: 0, isBackInTime: true },
  )
}
process.exit(0)
