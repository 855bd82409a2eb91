/** Apps, builds and compose projects on the oldest Podman that we support, and on a current one. Each has one agent. */
import { chmodSync, mkdirSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { isAtLeast } from '../../../agent/features/apps/podman/podman.ts'
import type { RealAgent } from '../../support/agents.ts'
import { CURRENT_PODMAN, needs } from '../../support/needs.ts'
import { pushBusybox, TestPodman } from '../../support/podman.ts'
import { Lab, refuses, says } from '../members.ts'
import { instancesOf, pageOf, whenInstances } from './run-lab.ts'

const SERVE = 'trap exit TERM; sleep 600 & wait'

describe('the machine’s Podman', needs('rootless podman'), () => testsOn(undefined))
// .ci/run sets this if it cannot get one.
if (CURRENT_PODMAN !== 'none')
  describe('a current Podman', needs('rootless podman', 'current podman'), () => testsOn(CURRENT_PODMAN))

function testsOn(prefix: string | undefined): void {
  const stack = new AsyncDisposableStack()
  let [lab, engine, nas] = [] as unknown as [Lab, TestPodman, RealAgent]

  beforeAll(async () => {
    engine = stack.use(await TestPodman.start(undefined, undefined, prefix))
    lab = stack.use(await Lab.open())
    nas = await lab.start({ name: 'nas', users: engine.directory, flags: ['--no-open', ...engine.flags] })
    await nas.json('network', 'create', 'home', '--as', 'nas')
    await pushBusybox(nas, 'home/team/app:1', { config: { Env: ['PATH=/bin', 'OF_IMAGE=1'] } })
  })
  afterAll(() => stack.disposeAsync())

  function write(name: string, files: Record<string, string>): string {
    for (const [path, text] of Object.entries(files)) {
      mkdirSync(dirname(join(lab.path(name), path)), { recursive: true })
      writeFileSync(join(lab.path(name), path), text)
    }
    return lab.path(name)
  }
  const inside = (app: string, script: string) => says(nas, 'exec', app, '--', 'sh', '-c', script)
  const job = (image: string, script: string) => says(nas, 'run', '--image', image, '--', 'sh', '-c', script)

  // run.test.ts has much more, for the machine's own.
  if (prefix !== undefined)
    test('runs, updates and rolls back an app with a volume', async ({ signal }) => {
      const web = ['run', '--image', 'team/app:1', '--name', 'web', '--offer', '80:8080', '-v', 'data:/data']
      await says(nas, ...web, '-e', 'V=1')
      await inside('web', 'echo kept >/data/a')
      await says(nas, ...web, '-e', 'V=2')
      const page = await pageOf(nas, 'web', signal)
      await expect.poll(page).toBe('home/team/app:1')
      await says(nas, 'rollback', 'web')
      expect(await inside('web', 'echo $V $(cat /data/a)')).toBe('1 kept')
      await says(nas, 'rm', 'web')
      expect(await engine.containers()).toEqual([])
    })

  test('builds here-documents and COPY --link, and keeps modes and what is written to a volume', async () => {
    await pushBusybox(nas, 'home/team/stateful:1', { config: { Volumes: { '/www': {} } } })
    const Containerfile = `FROM team/stateful:1
VOLUME /kept
COPY --link key /kept/
COPY --chmod=755 <<"END" /bin/greet
#!/bin/sh
echo "hello $1"
END
RUN <<END
greet 'a\\b' >/www/said
echo "1 << 2 is $(( 1 << 2 ))" >>/kept/said
END
RUN cat <<-A >>/kept/said && cat <<'B' >>/kept/said
\t$PATH
\tA
FROM $PATH
B
RUN <<END
#!/bin/awk -f
BEGIN { print "awk" >>"/kept/said" }
END`
    const directory = write('syntax', { Containerfile, key: '' })
    chmodSync(join(directory, 'key'), 0o600)
    await says(nas, 'build', directory)
    expect(
      await job('syntax', 'stat -c %a /kept/key; cat /www/said /kept/said; grep -cE " /(www|kept) " /proc/mounts'),
    ).toBe('600\nhello a\\b\n1 << 2 is 4\n/bin\nFROM $PATH\nawk\n2')
  })

  test('keeps what a mount covers, and leaves nothing of one that covers nothing', async () => {
    // Podman's storage is below /tmp here, as it is below /var on a machine.
    const Containerfile = `FROM team/app:1 AS first
RUN mkdir -p /opt /app/cache && echo program | tee /opt/run /app/cache/old >/app/run
RUN --mount=type=cache,target=/tmp/opt --mount=target=/app --mount=type=cache,target=/app/cache \\
  --mount=source=word,target=/word cat /app/word /word >/app/cache/new && cp /app/cache/new /seen
FROM team/app:1
COPY --from=first / /first`
    await says(nas, 'build', write('mounts', { Containerfile, word: 'word\n', 'cache/.keep': '' }))
    expect(await job('mounts', 'cd /first; cat opt/run app/run app/cache/* seen; ! test -e word')).toBe(
      'program\nprogram\nprogram\nword\nword',
    )
  })

  test('builds newer syntax, or refuses it before the first step', async () => {
    const Containerfile = 'FROM team/app:1\nARG A=hello\nCOPY <<END /a\n$A\nEND\nRUN grep hello /a'
    const { code, stderr } = await nas.run('build', write('newer', { Containerfile }))
    if (isAtLeast((await engine.api.engine()).version, 5, 0)) return expect(code, stderr).toBe(0)
    expect(stderr).toMatch(/cannot build a copied here-document with variables/)
    expect(stderr).not.toContain('STEP')
  })

  test('gives a project’s builds and containers what its file says', async () => {
    const text = `
services:
  web:
    build:
      dockerfile_inline: |
        FROM base
        COPY --from=pages . /www
        COPY . /context
        RUN --mount=type=secret,id=token,required wc -c </run/secrets/token >/length
      labels: { note: 'costs "$$5"' }
      secrets: [token]
      additional_contexts: { base: "docker-image://team/app:1", pages: ../pages }
    command: sh -c 'trap exit TERM; httpd -f -p 80 -h /www & wait'
    user: "1000"
    hostname: mail
    domainname: example.org
    dns_opt: ["attempts:3"]
    environment: [OF_IMAGE]
    devices: ["/dev/zero:/dev/renamed"]
    cap_add: [CHOWN]
    cap_drop: [CHOWN]
    logging: { driver: none }
    healthcheck: { test: "wget -qO- 127.0.0.1", interval: 1s, retries: 60 }
  client:
    image: team/app:1
    command: wget -qO- web
    depends_on: { web: { condition: service_healthy } }
secrets: { token: { file: ../token } }`
    const directory = write('site', { 'shop/compose.yaml': text, 'pages/index.html': 'page', token: 'secret' })
    await says(nas, 'up', join(directory, 'shop'))
    expect(await says(nas, 'logs', '-f', 'shop-client')).toBe('page')
    const script = `cat /length; ls -A /context; ls /run/secrets/token; hostname -f; echo \${OF_IMAGE-unset}
      grep -c attempts:3 /etc/resolv.conf; head -c 3 /dev/renamed | wc -c`
    expect((await inside('shop-web', script)).split('\n').join(' ')).toBe('6 compose.yaml mail.example.org unset 1 3')
    const query = { filters: { label: ['note=costs "$5"'] } }
    expect(await engine.api.call('GET', '/containers/json', { query })).toHaveLength(1)
    expect(await nas.run('logs', 'shop-web')).toMatchObject({ stdout: '' })
    await says(nas, 'down', 'shop')
  })

  // The agent counts these itself, whatever its Podman.
  if (prefix !== undefined) return

  test('counts the failures of a health check, however long they take, and those of a restart', async () => {
    const Healthcheck = {
      Test: ['CMD-SHELL', 'echo >>/tmp/checks; sleep 1; [ $(wc -l </tmp/checks) -gt 2 ]'],
      Retries: 1,
    }
    await pushBusybox(nas, 'home/team/slow:1', { config: { Healthcheck, Cmd: ['sh', '-c', SERVE] } })
    const text = `
services:
  slow: { image: "team/slow:1", healthcheck: { interval: 100ms, retries: 3 } }
  failing: { image: "team/app:1", command: "false", restart: "on-failure:1" }
  last:
    image: team/app:1
    command: "true"
    depends_on: { slow: { condition: service_healthy }, failing: { condition: service_completed_successfully, required: false } }`
    await says(nas, 'up', write('counted', { 'compose.yaml': text }))
    expect(await instancesOf(nas, 'counted-failing')).toMatchObject([{ state: 'exited', restarts: 1 }])
    await inside('counted-slow', 'ln -sf /dev/null /tmp/checks')
    await whenInstances(nas, 'counted-slow', ([one]) => one?.state === 'unhealthy')
    await says(nas, 'down', 'counted')
  })

  test('does not take a service that has ended for healthy', async () => {
    const text = `
services:
  db: { image: "team/app:1", command: "true", healthcheck: { test: "false" } }
  web: { image: "team/app:1", depends_on: { db: { condition: service_healthy } } }`
    expect(await refuses(nas, 'up', write('ended', { 'compose.yaml': text }))).toContain('ended-db has ended')
  })
}
