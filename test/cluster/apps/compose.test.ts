/** `agent up` and `agent down` on real agents with real rootless Podmans. */
import { execFileSync, spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import {
  chmodSync,
  chownSync,
  mkdirSync,
  readFileSync,
  readlinkSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { type AddressInfo, createServer, type Server } from 'node:net'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import type { InstanceList } from '../../../agent/features/apps/schemas.ts'
import { freePort, run, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { refuses, SOON_MS_MAX, says } from '../members.ts'
import { openRunLab, pageOf, type RunLab, whenInstances } from './run-lab.ts'

const blog = (page: string) => `
services:
  web:
    image: team/app:1
    restart: always
    ports: ["80:8080"]
    deploy: { replicas: 2 }
    configs: [{ source: page, target: /www/index.html }]
    depends_on: { db: { condition: service_healthy } }
  db:
    image: team/app:1
    restart: unless-stopped
    volumes: [data:/data, ./seeded:/seeded, theirs:/theirs]
    healthcheck: { test: test -e /data/migrated, interval: 1s }
    depends_on: { migrate: { condition: service_completed_successfully } }
  migrate:
    image: team/app:1
    command: sh -c "echo once | tee -a /data/migrated"
    volumes: [data:/data]
volumes: { data: , theirs: { external: true, name: blog-theirs } }
configs: { page: { content: ${page} } }
`

/** Resolves with its port. */
async function listening(server: Server, host: string): Promise<number> {
  onTestFinished(() => void server.close())
  await once(server.listen(0, host), 'listening')
  return (server.address() as AddressInfo).port
}

describe('compose', needs('rootless podman'), () => {
  let net: RunLab
  const over = new AbortController()
  const write = (project: string, files: Record<string, string>) => {
    for (const [name, text] of Object.entries(files)) {
      const path = join(net.lab.path(project), name)
      mkdirSync(dirname(path), { recursive: true })
      writeFileSync(path, text)
    }
    return net.lab.path(project)
  }
  const instances = async (project: string) =>
    (await net.laptop.client.get<InstanceList>('instances')).instances.filter((one) => one.project === project)
  const inside = (name: string, script: string) => says(net.laptop, 'exec', name, '--', 'sh', '-c', script)

  beforeAll(async () => {
    net = await openRunLab()
  })
  afterAll(async () => {
    over.abort()
    await net?.[Symbol.asyncDispose]()
  })

  test('starts services in order, keeps those with a volume together, and spreads replicas', async () => {
    const project = write('blog', { 'compose.yaml': blog('first'), 'seeded/a.txt': 'seed' })
    expect((await net.laptop.run('up', project, '--dry-run')).stderr).toMatch(/Would create blog-db on (nas|pi)\./)
    expect(await instances('blog')).toEqual([])

    const { code, stdout, stderr } = await net.laptop.run('up', project)
    expect({ code, stderr }).toMatchObject({
      code: 0,
      stderr: expect.stringContaining('`agent forward blog-web.home.internal 8080`'),
    })
    expect(stdout).toContain('web is at blog-web.home.internal:80 on every member.')
    const [db, migrate, ...web] = await instances('blog')
    expect([db?.state, migrate?.exitCode, migrate?.node]).toEqual(['healthy', 0, db?.node])
    expect(web.map(({ node }) => node).sort()).toEqual(['nas', 'pi'])
    expect(await inside('blog-db', 'cat /seeded/a.txt; echo changed > /seeded/a.txt')).toBe('seed')
  })

  test('changes only what differs, without a failed request', async () => {
    const [before] = await instances('blog')
    const page = await pageOf(net.laptop, 'blog-web', over.signal)
    const seen = new Set<string>()
    let isOver = false
    const asking = (async () => {
      while (!isOver) seen.add(await page())
    })()
    await says(net.laptop, 'up', write('blog', { 'compose.yaml': blog('second') })).finally(() => {
      isOver = true
    })
    await asking
    expect([...seen]).toEqual(['first', 'second'])
    expect((await instances('blog'))[0]).toEqual(before)
  })

  test('shows the logs of a project together, by its name or in its directory', async () => {
    const { stdout, stderr } = await net.pi.run('logs', 'blog', '--tail', '1')
    expect(stdout).toBe('migrate | once\n')
    expect(stderr).toMatch(/^web\.[01] {3}\| .*response:200$/m)
    const [node = '', ...entry] = net.lab.command
    const follower = spawn(node, [...entry, 'logs', '-f', '--socket', net.pi.socket], { cwd: net.lab.path('blog') })
    onTestFinished(() => void follower.kill())
    let seen = ''
    for (const stream of [follower.stdout, follower.stderr]) stream.on('data', (chunk: Buffer) => (seen += chunk))
    await inside('blog-db', 'echo live > /proc/1/fd/1')
    const hasAll = () => ['db      | live\n', 'migrate | once\n', 'web.'].every((line) => seen.includes(line))
    await until(hasAll, { what: () => `all services are followed: ${seen}`, ms: SOON_MS_MAX })
  })

  test('is still read by its bare name on a machine in two networks, but not changed', async () => {
    await says(net.laptop, 'network', 'create', 'club')
    expect(await says(net.laptop, 'logs', 'blog', '--tail', '1')).toContain('migrate | once')
    expect(await says(net.laptop, 'logs', 'blog-migrate')).toBe('once\nonce')
    for (const words of [
      ['down', 'blog'],
      ['rm', 'blog-web'],
      ['up', net.lab.path('blog')],
    ])
      expect(await refuses(net.laptop, ...words), words[0]).toContain('this machine is in 2 networks')
    await says(net.laptop, 'network', 'leave', 'club', '--force')
  })

  test('reports services that left the file, and removes them on request', async () => {
    const project = write('blog', { 'less.yaml': 'services: { web: !reset null }' })
    const up = ['up', project, '-f', join(project, 'less.yaml')]
    expect((await net.laptop.run(...up, '--dry-run')).stderr).toContain('No longer in the file: blog-web.')
    await says(net.laptop, ...up, '--remove-orphans')
    expect((await instances('blog')).map(({ name }) => name)).toEqual(['blog-db', 'blog-migrate'])
  })

  test('keeps data through down and up, and deletes only its own on request, also once it is down', async () => {
    const project = net.lab.path('blog')
    expect(await says(net.laptop, 'down', project)).toContain('Data is kept in blog--data on ')
    await says(net.laptop, 'up', project, '-f', join(project, 'less.yaml'))
    expect(await inside('blog-db', 'cat /seeded/a.txt')).toBe('changed')
    const namesake = net.lab.file('namesake.yaml', 'name: blog\nservices: { other: { image: team/app:1 } }')
    expect(await refuses(net.pi, 'down', namesake, '-p', 'blog', '-v', '--yes')).toContain('blog-db')
    await says(net.pi, 'down', 'blog')
    expect((await net.pi.run('down', namesake, '-p', 'blog', '-v')).stderr).toContain('the volume blog--data')
    const external =
      'name: blog\nservices: { db: { image: team/app:1, volumes: ["data:/d"] } }\nvolumes: { data: { external: true, name: blog--data } }'
    expect((await net.pi.run('down', net.lab.file('external.yaml', external), '-p', 'blog', '-v')).stderr).toContain(
      'the file keeps the volume blog--data',
    )
    expect((await net.pi.run('down', 'blog', '-f', net.lab.path('external.yaml'), '-v')).stderr).toContain(
      'the file keeps',
    )
    expect(await refuses(net.pi, 'down', 'blog', '-v')).toMatch(/deletes the data in:\s+blog--data on \w+\n.*--yes/s)
    const { stdout, stderr } = await net.pi.run('down', 'blog', '-v', '--yes')
    expect([stdout.match(/(?<=Deleted the volume )\S+/g), stderr]).toEqual([['blog--data'], ''])
    expect(await says(net.pi, 'down', 'blog', '-v')).toMatch(/^Nothing of blog is running.*volume rm blog--directory/s)
    expect(await says(net.pi, 'cp', 'blog:./seeded/a.txt', '-')).toContain('changed')
  })

  test('keeps a directory of the same name from taking the project over, unless it names the project', async () => {
    const { laptop, pi } = net
    const other = write('elsewhere/blog', { 'compose.yaml': 'services: { db: { image: team/app:1 } }' })
    const taken = `the project blog was deployed from ${net.lab.path('blog')} on laptop`
    for (const [agent, ...words] of [
      [pi, 'up', other],
      [pi, 'up', other, '--force'],
      [laptop, 'up', other, '--dry-run'],
      [pi, 'down', other, '-v', '--yes'],
    ] as const)
      expect(await refuses(agent, ...words), words.join(' ')).toContain(taken)
    await says(pi, 'up', other, '-p', 'blog')
    expect(await says(pi, 'down', other)).toBe('blog is down.')
  })

  describe('relative paths', () => {
    const file = (conf: string) => `
x-undernet: { node: nas }
x-idle: &idle { image: team/app:1, init: true, command: sleep 600, network_mode: bridge }
services:
  writer: { <<: *idle, volumes: [./www:/site, ./data:/data, ./state.txt:/state.txt] }
  reader:
    <<: *idle
    volumes: ["./www:/site:ro", ./data/media:/media, ./state.txt:/state.txt, "./conf:/etc/app:ro", "pages:/www", ${conf}]
volumes: { pages: }`
    const local = (name: string) => net.lab.path(`paths/${name}`)
    const up = (files = {}) => net.laptop.run('up', write('paths', files))

    test('are shared, also nested ones and single files, and a file covers what a volume has', async () => {
      const files = {
        'www/.gitkeep': '',
        'www/old': 'old',
        'data/seed': 'seed',
        'state.txt': '',
        'conf/run.sh': '',
        page: 'mine',
      }
      write('paths', { ...files, 'compose.yaml': file('"./page:/www/index.html:ro"') })
      for (const name of ['conf/empty', 'data/empty']) mkdirSync(local(name), { mode: 0o750 })
      chmodSync(local('conf/run.sh'), 0o751)
      chownSync(local('data/seed'), 999, 70)
      symlinkSync('/etc/passwd', local('data/link'))
      expect(await up()).toMatchObject({ code: 0, stderr: expect.stringContaining('5 files to send') })
      const writes =
        'touch /site/token /data/media/a.jpg; echo new > /state.txt; cd /data; stat -c %u:%g seed; stat -c %a empty; readlink link'
      expect((await inside('paths-writer', writes)).split('\n')).toEqual(['999:70', '750', '/etc/passwd'])
      const reads = `ls /site /media; cat /state.txt /www/index.html; echo; stat -c %a /etc/app/*
        for at in /site/x /etc/app/x /www/index.html; do touch $at 2>/dev/null && echo $at; done; true`
      expect((await inside('paths-reader', reads)).split(/\s+/).join(' ')).toBe(
        '/media: a.jpg /site: old token new mine 750 751',
      )
    })

    test('follow edits, keep what containers wrote, and refuse a file that both have changed', async () => {
      rmSync(local('www/old'))
      expect(await up({ 'compose.yaml': file(''), 'www/index': 'edited' })).toMatchObject({ code: 0 })
      const reads = 'ls /site; cat /state.txt /site/index; echo; cat /www/index.html'
      expect((await inside('paths-reader', reads)).split('\n')).toEqual([
        'index',
        'token',
        'new',
        'edited',
        'home/team/app:1',
      ])

      const { stderr } = await up({ 'state.txt': 'mine', 'www/index': 'again' })
      expect(stderr).toContain('both you and a container of paths have changed ./state.txt')
      await says(net.laptop, 'cp', 'paths:./state.txt', local('state.txt'))
      expect(readFileSync(local('state.txt'), 'utf8')).toBe('new\n')
      expect(await inside('paths-reader', 'cat /site/index')).toBe('edited')
    })

    test('keep a container’s file when a copy of it is deleted, and its owner in a backup', async () => {
      const { laptop } = net
      await inside(
        'paths-writer',
        'mkdir /data/db; head -c 3000000 /dev/urandom > /data/db/big; echo row > /data/db/t; chown -R 33:34 /data/db',
      )
      await says(laptop, 'cp', 'paths:./data/db/t', local('data/t'))
      await inside('paths-writer', 'cp /data/db/t /data/t')
      await up()
      rmSync(local('data/t'))
      expect((await up()).stderr).toContain('./data/t is gone here, but may be data')
      const cp = [...net.lab.command, 'cp', '--socket', laptop.socket]
      const copy = '"$@" paths:./data/db - > "$0" && "$@" - paths:./www < "$0"'
      expect(await run('sh', ['-c', copy, net.lab.path('backup.tar'), ...cp])).toMatchObject({ code: 0 })
      expect(await inside('paths-writer', 'cat /data/t; cmp /site/db/big /data/db/big; stat -c %u:%g /site/db/t')).toBe(
        'row\n33:34',
      )
    })

    test('keep a file that a copy was replacing when it broke off', async () => {
      const cp = [...net.lab.command, 'cp', '--socket', net.laptop.socket]
      const cut = 'head -c 1000000 "$0" | "$@" - paths:./data'
      expect((await run('sh', ['-c', cut, net.lab.path('backup.tar'), ...cp])).code).not.toBe(0)
      expect(await inside('paths-writer', 'stat -c %s /data/db/big')).toBe('3000000')
    })

    test('are taken back if they keep a service from starting, so that its previous version runs again', async () => {
      const service = `{ image: team/app:1, init: true, restart: always, network_mode: none, command: sh /start, volumes: [./start:/start],
        healthcheck: { test: test -e /tmp/up, interval: 1s } }`
      const project = write('typo', {
        'compose.yaml': `services: { a: ${service} }`,
        start: 'touch /tmp/up; exec sleep 600',
      })
      await says(net.laptop, 'up', project)
      expect(await refuses(net.laptop, 'up', write('typo', { start: 'exit 1' }))).toContain(
        'previous files were put back',
      )
      await expect.poll(async () => (await net.laptop.run('exec', 'typo-a', 'cat', '/start')).stdout).toContain('sleep')
      await says(net.laptop, 'up', write('typo', { start: 'touch /tmp/up; exec sleep 700' }))
      await says(net.laptop, 'rollback', 'typo')
      expect(await inside('typo-a', 'cat /start')).toContain('sleep 600')
      await says(net.laptop, 'down', 'typo')
    })

    test('are copied in and out by agent cp, also for an app that is stopped', async () => {
      const { laptop } = net
      const big = randomBytes(3_000_000)
      writeFileSync(join(write('upload', { 'sub/ü.txt': 'deep' }), 'big'), big)
      symlinkSync('/etc/passwd', net.lab.path('upload/link'))
      await says(laptop, 'cp', net.lab.path('upload'), 'paths-writer:/data/media')
      await says(laptop, 'stop', 'paths-reader')
      await says(laptop, 'cp', net.lab.path('upload/sub'), 'paths-reader:/media/renamed')
      await says(laptop, 'cp', 'paths-reader:/media', net.lab.path('download'))
      const read = (name: string) => readFileSync(net.lab.path(`download/${name}`))
      expect([read('upload/big').equals(big), String(read('renamed/ü.txt'))]).toEqual([true, 'deep'])
      expect(readlinkSync(net.lab.path('download/upload/link'))).toBe('/etc/passwd')
      expect(await refuses(laptop, 'cp', 'paths-writer:/absent', net.lab.path('absent'))).toContain('has no /absent')
    })

    test('never lead out of the volume through a link that a container has made, and outlast rm --volumes', async () => {
      await inside('paths-writer', 'mv /data/media /data/kept; ln -s / /data/media')
      expect(await refuses(net.laptop, 'start', 'paths-reader')).toMatch(/symbolic link/)
      await says(net.laptop, 'rm', 'paths-reader', 'paths-writer', '--volumes', '--yes')
      expect(await says(net.laptop, 'cp', 'paths:./data/kept/a.jpg', '-')).toContain('a.jpg')
    })
  })

  test('replaces a service with the one that it depends on if the file says so, and shows no log that it has turned off', async () => {
    const file = (version: number) => `
x-undernet: { node: pi }
x-idle: &idle { image: team/app:1, init: true, command: sh -c "echo said; exec sleep 600", network_mode: none }
services:
  api: { <<: *idle, environment: { VERSION: ${version} } }
  proxy: { <<: *idle, depends_on: { api: { condition: service_started, restart: true } }, logging: { driver: none } }`
    const up = async (version: number) =>
      (await net.laptop.run('up', write('chain', { 'compose.yaml': file(version) }))).stderr
    await up(1)
    expect(await up(1)).toContain('Keeping chain-proxy')
    expect(await up(2)).toMatch(/Updating chain-api.*Restarting chain-proxy/s)
    expect(await says(net.laptop, 'logs', 'chain')).toMatch(/^(api +\| said\n?)+$/)
    await says(net.laptop, 'down', 'chain')
  })

  test('leaves nothing running after a failed first up, and says why', async () => {
    const text = `
services:
  good: { image: team/app:1 }
  bad:
    image: team/app:1
    command: sh -c "echo no database; exit 3"
    depends_on: [good]`
    const { code, stderr } = await net.laptop.run('up', write('broken', { 'compose.yaml': text }))
    expect(code).toBe(1)
    expect(stderr).toMatch(
      /broken-bad exited with status 3. Its last output:\s+no database\s+Nothing of broken is running/,
    )
    expect(await instances('broken')).toEqual([])
  })

  test('gives the container what the file says', async () => {
    await pushBusybox(net.laptop, 'home/team/stateful:1', { config: { Volumes: { '/state': {} } } })
    const port = await freePort()
    const long = `${'ü'.repeat(60)}.conf`
    const text = `
x-undernet: { node: nas }
services:
  box:
    image: team/stateful:1
    command: sh -c 'tty; trap "exit 0" USR1; httpd -f -p 8080 -h /www & wait'
    hostname: mybox
    user: "1000"
    group_add: [44]
    environment: [GREETING=$WORD]
    ports: ["127.0.0.1:${port}:8080"]
    init: true
    tty: true
    stdin_open: true
    read_only: true
    tmpfs: ["/scratch:size=1m,mode=1777"]
    shm_size: 8m
    ulimits: { nofile: { soft: 100, hard: 200 }, cpu: -1 }
    sysctls: { net.core.somaxconn: 77 }
    cap_drop: [ALL]
    cap_add: [CAP_CHOWN]
    security_opt: ["no-new-privileges:true"]
    stop_signal: USR1
    extra_hosts: ["printer:192.0.2.9", "machine:host-gateway"]
    dns_search: example.org
    labels: { team: a }
    secrets: [key]
    volumes: ["./conf:/etc/app:ro", "./key.txt:/state/copy"]
secrets: { key: { file: key.txt } }`
    const files = { 'compose.yaml': text, '.env': 'WORD=hello', 'key.txt': 'key\n', [`conf/sub/${long}`]: 'deep\n' }
    await says(net.laptop, 'up', write('keys', files))
    const script = `hostname; id -G; echo $GREETING; cat /run/secrets/key /state/copy /etc/app/sub/${long} /proc/sys/net/core/somaxconn
      stat -c %u:%a /run/secrets/key; touch /scratch/a; df /scratch /dev/shm | awk 'NR > 1 { print $2 }'
      awk '$2 == "/" { print substr($4, 1, 2) }' /proc/mounts; awk '/CapBnd|NoNewPrivs/ { print $2 }' /proc/1/status
      awk '/open files/ { print $4, $5 }' /proc/1/limits; grep -c printer /etc/hosts; grep -c example.org /etc/resolv.conf
      grep -c init /proc/1/comm`
    expect((await inside('keys-box', script)).split('\n').join(' ')).toBe(
      'mybox 0 44 hello key key deep 77 1000:444 1024 8192 ro 0000000000000001 1 100 200 1 1 1',
    )
    const greeter = () => createServer((socket) => socket.on('error', () => undefined).end('reached'))
    const [open, local] = await Promise.all([listening(greeter(), '0.0.0.0'), listening(greeter(), '127.0.0.1')])
    expect(await inside('keys-box', `nc machine ${open}; nc machine ${local} || echo +refused`)).toBe('reached+refused')
    expect(await says(net.laptop, 'logs', 'keys-box')).toContain('/dev/pts/0')
    expect(await (await fetch(`http://127.0.0.1:${port}`)).text()).toBe('home/team/stateful:1')
    const [container] = await net.engines.nas.api.call<{ Id: string }[]>('GET', '/containers/json', {
      query: { filters: { label: ['team=a'] } },
    })
    expect(await net.engines.nas.api.call('GET', `/containers/${container?.Id}/json`)).toMatchObject({
      Config: { StopSignal: expect.toBeOneOf([10, 'SIGUSR1']), OpenStdin: true },
      HostConfig: { PortBindings: { '8080/tcp': [{ HostIp: '127.0.0.1' }] } },
    })
    expect((await instances('keys'))[0]?.services).toEqual([])
  })

  test('lets services on two machines find each other by name, in a network without a route out', async () => {
    const text = `
x-common: &common { image: team/app:1, networks: [back], restart: always }
services:
  the_db: { <<: *common, x-undernet: { node: pi } }
  web: { <<: *common, x-undernet: { node: nas }, depends_on: [the_db] }
networks: { back: { internal: true } }`
    await says(net.laptop, 'up', write('far', { 'compose.yaml': text }))
    const asks = async () =>
      (await net.laptop.run('exec', 'far-web', '--', 'sh', '-c', 'echo GET / HTTP/1.0 | sed G | nc the_db 8080')).stdout
    await until(async () => (await asks()).includes('home/team/app:1'), { what: 'web reaches the_db', ms: SOON_MS_MAX })
    expect(await inside('far-web', 'ip route')).not.toContain('default')
  })

  test('builds an image, and keeps the service while its sources stay the same', async () => {
    const project = write('built', {
      'compose.yaml': 'services: { site: { build: { context: site, args: { WORD: made } } } }',
      'site/Dockerfile': 'FROM team/app:1\nARG WORD\nENV WORD=$WORD',
    })
    await says(net.nas, 'up', project)
    expect(await inside('built-site', 'echo $WORD')).toBe('made')
    expect((await net.nas.run('up', project)).stderr).toContain('Keeping built-site')
  })

  test('builds from a Git repository, and follows no link out of it', needs('git'), async () => {
    const repository = write('site.git', { 'sub/Dockerfile': 'FROM team/app:1\nCOPY . /src', 'sub/word': 'cloned' })
    symlinkSync(net.lab.path('built/site'), join(repository, 'out'))
    const git = (...args: string[]) =>
      execFileSync('git', ['-c', 'user.name=a', '-c', 'user.email=a@example.org', ...args], { cwd: repository })
    git('init', '--quiet', '--initial-branch=v1')
    git('add', '.')
    git('commit', '--quiet', '--message=first')
    const daemon = ['daemon', '--inetd', '--export-all', `--base-path=${dirname(repository)}`]
    const server = createServer({ pauseOnConnect: true }, (socket) =>
      spawn('git', daemon, { stdio: [socket, socket, 'ignore'] }).once('exit', () => socket.destroy()),
    )
    const url = `git://127.0.0.1:${await listening(server, '127.0.0.1')}/site.git`
    const from = (place: string) => write('cloned', { 'compose.yaml': `services: { a: { build: "${url}#${place}" } }` })
    expect(await refuses(net.nas, 'up', from('v1:out'))).toContain('does not contain the directory out')
    expect(await refuses(net.nas, 'up', from('v2'))).toContain(`cannot fetch ${url}#v2`)
    await says(net.nas, 'up', from('v1:sub'), '--node', 'nas')
    expect(await inside('cloned-a', 'cat /src/word')).toBe('cloned')
  })

  test('tells a machine without Podman how to build a service on another', async () => {
    const { laptop, nas } = net
    const project = write('afar', {
      'compose.yaml': 'services: { a: { build: { context: src, dockerfile: Other, target: one, args: { V: "1" } } } }',
      'src/Other': 'ARG V\nFROM team/app:$V AS one\nCMD true',
    })
    const [, advised = ''] = /`agent --on NAME (build [^`]+)`/.exec(await refuses(laptop, 'up', project)) ?? []
    await says(nas, ...advised.replace('V=VALUE', 'V=1').split(' '))
    await expect.poll(() => says(laptop, 'image', 'ls'), { timeout: SOON_MS_MAX }).toContain('afar-a:latest')
    expect((await laptop.run('up', project, '-d')).stderr).toContain('Using the image of a that nas has built.')
    await says(nas, 'down', 'afar')
  })

  test('needs run:privileged to leave the container, and starts nothing without it', async () => {
    const text = `
services:
  plain: { image: team/app:1 }
  host: { image: team/app:1, network_mode: host, command: readlink /proc/self/ns/net, security_opt: [seccomp=unconfined] }`
    const project = write('wide', { 'compose.yaml': text })
    const refused = await net.pi.run('up', project, '--node', 'nas')
    expect(refused).toMatchObject({ code: 4, stderr: expect.stringContaining('run:privileged wide-host') })
    expect(refused.stderr).not.toContain('Starting')
    await says(net.nas, 'up', project, '--node', 'nas')
    expect(await says(net.nas, 'logs', 'wide-host')).toBe(readlinkSync('/proc/self/ns/net'))
  })

  test('needs run:privileged for a sysctl that is more than tuning, and warns of an app that has one without it', async () => {
    const { laptop, nas, pi } = net
    const project = write('tuned', {
      'compose.yaml': `
services:
  plain: { image: team/app:1, network_mode: bridge, sysctls: { net.ipv4.tcp_keepalive_time: 60 } }
  local: { image: team/app:1, network_mode: bridge, sysctls: { net.ipv4.conf.all.route_localnet: 1 } }`,
    })
    const up = () => pi.run('up', project, '--node', 'nas')
    const refused = await up()
    expect(refused).toMatchObject({ code: 4, stderr: expect.stringContaining('run:privileged tuned-local') })
    expect(refused.stderr).not.toContain('Starting')
    await says(laptop, 'allow', 'pi', 'run:privileged tuned-local')
    await expect.poll(async () => (await up()).code, { timeout: SOON_MS_MAX }).toBe(0)
    await says(laptop, 'deny', 'pi', 'run:privileged tuned-local', '--yes')
    await expect
      .poll(async () => (await nas.run('status')).stdout, { timeout: SOON_MS_MAX })
      .toMatch(/tuned-local in home still runs.*run:privileged/s)
    await says(nas, 'down', 'tuned')
  })

  test('keeps a revoked member’s service from Docker Hub, and lets another adopt it without the file', async () => {
    const { laptop, nas, pi } = net
    await pushBusybox(pi, 'home/lost/site:1')
    const project = write('lost', { 'compose.yaml': 'services: { site: { image: lost/site:1 } }' })
    await says(pi, 'up', project, '--node', 'nas')
    const cid = (await whenInstances(laptop, 'lost-site', ([one]) => one))[0]?.app ?? ''
    const adoption = `agent run ${cid} --name lost-site`
    await says(laptop, 'member', 'revoke', 'pi', '--yes')
    const isGone = async () => !(await laptop.run('image', 'ls')).stdout.includes('lost/site')
    await until(isGone, { what: 'laptop forgets the image', ms: SOON_MS_MAX })
    const revoked = 'this machine was revoked from home'
    await expect.poll(async () => (await pi.run('ps')).stderr, { timeout: SOON_MS_MAX }).toContain(revoked)
    for (const typed of ['exec lost-site true', 'run --image lost/site:1 --node nas -- true'])
      expect(await refuses(pi, ...typed.split(' ')), typed).toContain(revoked)

    const refusal = new RegExp(`docker.io/lost/site:1 may be a stranger’s.*${adoption}`, 's')
    expect(await refuses(laptop, 'up', project, '-p', 'lost')).toMatch(refusal)
    expect(await refuses(laptop, 'run', '--image', 'lost/site:1', '--name', 'lost-site')).toMatch(refusal)
    const gone = /lost\/site was an image of home.*write docker.io\/lost\/site:1.*agent image forget home\/lost\/site/s
    const fresh = ['run', '--image', 'lost/site:1', '--name', 'fresh', '--dry-run']
    expect(await refuses(laptop, ...fresh)).toMatch(gone)
    expect(await refuses(nas, 'build', write('heir', { Dockerfile: 'FROM lost/site:1' }), '-t', 'heir')).toMatch(gone)
    expect(await refuses(laptop, 'image', 'forget', 'home/team/app')).toContain('still has tags')
    await says(laptop, 'image', 'forget', 'home/lost/site')
    expect((await laptop.run(...fresh)).stderr).toContain('so this means docker.io/lost/site:1')
    const inFull = write('lost', { 'compose.yaml': 'services: { site: { image: docker.io/lost/site:1 } }' })
    expect((await laptop.run('up', inFull, '-p', 'lost', '--dry-run')).stderr).toContain('Would update lost-site')

    const { stdout } = await nas.run('status')
    expect(stdout).toContain('lost-site in home still runs: it was deployed by the former pi (12D3')
    expect(stdout).toMatch(new RegExp(`${adoption} --network home.*agent rm \\S+ --network home`))
    expect(await says(laptop, 'run', cid, '--name', 'lost-site')).toBe('lost-site is running on nas.')
    expect(await instances('lost')).toMatchObject([{ app: cid }])
    expect((await nas.run('status')).stdout).not.toContain('lost-site in home')
    expect(await refuses(laptop, 'run', '--image', 'team/app:1', '--name', 'lost-site')).toContain('compose project')
  })
})
