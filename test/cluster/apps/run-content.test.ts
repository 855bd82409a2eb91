/** What apps are made of, on real agents with real rootless Podmans: Nix environments, builds, published apps, and images that need rights. */
import { randomBytes } from 'node:crypto'
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import {
  chmodSync,
  copyFileSync,
  mkdirSync,
  readdirSync,
  readlinkSync,
  rmSync,
  symlinkSync,
  utimesSync,
  writeFileSync,
} from 'node:fs'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { networkInterfaces } from 'node:os'
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import type { Built } from '../../../agent/features/apps/build/schemas.ts'
import { Environments } from '../../../agent/features/apps/host/environments.ts'
import type { Supplied } from '../../../agent/features/apps/host/supply.ts'
import { Unused } from '../../../agent/features/apps/host/unused.ts'
import { AppImages } from '../../../agent/features/apps/images.ts'
import { LOOPBACK_HOOK } from '../../../agent/features/apps/install/podman-units.ts'
import { removeContainer } from '../../../agent/features/apps/podman/containers.ts'
import { exportedConfig } from '../../../agent/features/apps/podman/image-config.ts'
import type { PublishResult } from '../../../agent/features/artifacts/schemas.ts'
import { type RealAgent, run, until } from '../../support/agents.ts'
import { signer, WayToRegistry } from '../../support/images.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox, REGISTRY_HOST } from '../../support/podman.ts'
import { allSee, findsNamed, refuses, SOON_MS_MAX, says } from '../members.ts'
import { instancesOf, openRunLab, type RunLab, whenInstances } from './run-lab.ts'

const copyTo = (path: string) => `FROM scratch\nCOPY --from=team/app:1 /bin/busybox ${path}`
/** Makes the agents find REGISTRY_HOST, as Podman does. */
const KNOWS_REGISTRY = `const dns = process.getBuiltinModule('node:dns')
for (const api of [dns, dns.promises]) {
  const { lookup } = api
  api.lookup = (host, ...rest) => lookup(host === '${REGISTRY_HOST}' ? '127.0.0.1' : host, ...rest)
}
process.getBuiltinModule('node:module').syncBuiltinESMExports()`
const LONG = 'n'.repeat(150)
/** `hello` is a script that needs a second store path, with busybox and a link whose name and target are too long for plain tar. */
const expression = (salt: string) => `let
  make = name: script: derivation { inherit name; system = builtins.currentSystem; builder = "\${./tools}/busybox"; args = [ "sh" "-ec" script ]; PATH = ./tools; };
  shell = make "shell" "busybox mkdir -p $out/bin; cd $out/bin; busybox cp \${./tools}/busybox .; for a in sh ls touch cat; do busybox ln -s busybox $a; done; echo ${salt} > ../${LONG}; busybox ln -s ${LONG} ../l${LONG}";
in make "hello" ''
  busybox mkdir -p $out/bin
  printf '#!\${shell}/bin/sh\\nPATH=\${shell}/bin\\ncat \${shell}/l${LONG}; ls /nix/store; touch /tmp/a /nix/store/a; exit 3' > $out/bin/hello
  busybox chmod +x $out/bin/hello
''`

describe('the content of apps', needs('rootless podman', 'nix'), () => {
  let net: RunLab
  const salt = randomBytes(8).toString('hex')
  let root = ''
  let siteDigest = ''

  beforeAll(async () => {
    net = await openRunLab({ NODE_OPTIONS: `--import=data:text/javascript,${encodeURIComponent(KNOWS_REGISTRY)}` })
  })
  afterAll(async () => {
    await net?.[Symbol.asyncDispose]()
    if (root !== '')
      await run('sh', ['-c', `nix-store --delete $(nix-store --query --requisites ${root} | grep -v tools)`])
  })

  /** Resolves with what the build says. */
  async function build(agent: RealAgent, name: string, containerfile: string): Promise<string> {
    const directory = net.lab.path(name.replace(':', '-'))
    mkdirSync(directory, { recursive: true })
    writeFileSync(`${directory}/Containerfile`, containerfile)
    const built = await agent.run('build', directory, '--name', name)
    expect(built, built.stderr).toMatchObject({ code: 0 })
    return built.stderr
  }

  test('builds with Nix, and runs the closure alone on a machine that does not have it', async () => {
    const directory = net.lab.path('hello')
    mkdirSync(`${directory}/tools`, { recursive: true })
    copyFileSync('/bin/busybox', `${directory}/tools/busybox`)
    writeFileSync(`${directory}/default.nix`, expression(salt))
    const command = [...net.lab.command, 'build', 'default.nix', '--json', '--socket', net.laptop.socket]
    const env = { NIX_CONFIG: 'sandbox = false\nsubstituters =' }
    const built = await run('env', ['-C', directory, ...command], env)
    expect(built).toMatchObject({ code: 0 })
    root = (JSON.parse(built.stdout) as PublishResult).artifact.root ?? ''
    await findsNamed(net.pi, 'hello')
    const result = await net.laptop.run('run', '--env-path', 'hello', '--node', 'pi', '--', 'hello')
    expect(result).toMatchObject({ code: 3, stderr: expect.stringContaining('fetching 2 store paths') })
    expect(result.stderr.match(/^touch.*/gm)).toEqual(['touch: /nix/store/a: Read-only file system'])
    const [first, ...paths] = result.stdout.trim().split('\n')
    expect([first, paths.map((one) => one.slice(33)).sort()]).toEqual([salt, ['hello', 'shell']])
  })

  test('adds an environment to an image, by a link, from the copy that is there', async () => {
    const flags = [
      '--image',
      'team/app:1',
      '--env-path',
      net.lab.path('hello/result'),
      '--user',
      '1234',
      '--node',
      'pi',
    ]
    const result = await net.laptop.run('run', ...flags, '--', 'sh', '-c', 'echo $PATH; hello | head -1')
    expect(result).toMatchObject({ code: 0, stdout: `${root}/bin:/bin\n${salt}\n` })
    expect(result.stderr).not.toContain('fetching')
  })

  test('gives a standby the environment in advance, since its publisher may be the machine that fails', async () => {
    const hasEnvironment = async () =>
      JSON.stringify(await net.engines.nas.api.call('GET', '/images/json')).includes('-nix:')
    expect(await hasEnvironment()).toBe(false)
    const flags = ['--image', 'team/app:1', '--env-path', 'hello', '--name', 'kept', '--node', 'pi', '--failover', '-d']
    await says(net.laptop, 'run', ...flags, '--', 'sleep', '1000')
    expect(await hasEnvironment()).toBe(true)
    await says(net.laptop, 'rm', 'kept')
  })

  test('lets no app write to a shared environment, even if links mislead the runtime', async () => {
    // /nix/store leads to /m until something is mounted there, and to /v afterwards.
    const links = 'mkdir -p /nix /m /a/b/c /v; ln -s /m/l/../../v /nix/store; ln -s /a/b/c /m/l; ln -s /m /a/v'
    await build(net.nas, 'misleading:1', `FROM team/app:1\nRUN ${links}`)
    const flags = ['--image', 'misleading:1', '--env-path', 'hello', '-v', 'decoy:/v', '--node', 'nas']
    const result = await net.nas.run('run', ...flags, '--', 'sh', '-c', 'touch /m/*-hello/bin/hello')
    expect(result.stderr).toMatch(/\w-hello\/bin\/hello: Read-only file system/)
  })

  test('says what to do about an environment that nobody publishes', async () => {
    const path = `/nix/store/${'0'.repeat(32)}-absent`
    expect(await refuses(net.laptop, 'run', '--env-path', path, '--', 'x')).toContain(`agent publish ${path}`)
    expect(await refuses(net.laptop, 'run', '--env-path', 'hello')).toContain('needs a command')
  })

  test('builds an image once for all members, whatever is ignored', async () => {
    const directory = net.lab.path('site')
    mkdirSync(`${directory}/logs`, { recursive: true })
    const files = {
      Containerfile:
        'ARG V=1\nFROM team/app:$V\nCOPY . /site\nRUN cd /site && find . | sort | xargs > /found\nCMD cat /found /site/link',
      '.containerignore': 'logs\n!logs/kept\nContainerfile',
      'logs/kept': salt,
      'logs/other': '1',
    }
    for (const [name, text] of Object.entries(files)) writeFileSync(`${directory}/${name}`, text)
    symlinkSync('logs/kept', `${directory}/link`)
    expect(await refuses(net.laptop, 'build', directory)).toContain('agent --on NAME build')
    expect(await refuses(net.nas, 'build', directory, '-t', 'a', '-t', 'b')).toContain('once for each name')
    const built = await net.nas.json<Built>('build', directory)
    expect(built).toEqual({ image: expect.stringMatching(/^home\/site:latest@sha256:/), foundOn: null })
    siteDigest = built.image.split('@')[1] ?? ''
    rmSync(`${directory}/logs/other`)
    utimesSync(`${directory}/logs/kept`, 1, 1)
    const isKnown = async () => (await says(net.laptop, 'image', 'ls')).includes('latest')
    await until(isKnown, { what: 'the tag arrives', ms: SOON_MS_MAX, everyMs: 100 })
    const found = await net.laptop.json<Built>('build', directory, '--name', 'site:2')
    expect(found).toEqual({ image: built.image.replace('latest', '2'), foundOn: 'nas' })
    const job = ['run', '--image', 'site:2', '--name', 'site', '--restart', 'no', '--node', 'pi', '-e', 'TOKEN=1']
    expect(await says(net.laptop, ...job)).toBe(`. ./link ./logs ./logs/kept\n${salt}`)
  })

  test('builds with caches and parts of the context, and again when a bound file changes', async () => {
    const directory = net.lab.path('mounts')
    mkdirSync(`${directory}/src/deep`, { recursive: true })
    writeFileSync(`${directory}/src/deep/a`, 'deep')
    // Podman reuses no layer on top of team/app:1, whose history has no dates.
    const file = `FROM scratch AS _base
COPY --from=team/app:1 /bin /bin
WORKDIR /app
FROM _base AS 3rdparty
RUN --mount=type=cache,target=/a,sharing=locked --mount=type=cache,id=a/b,target=b,sharing=locked \\
  --mount=type=bind,source=lock,target=lock --mount=source=src/deep,target=/deep \\
  cat lock /deep/a | tee -a /a/log >> b/log && echo "ran $(cat /a/log) $(cat b/log)\u3000SELECT \\
  FROM users" | tee /said
FROM scratch
LABEL greeting="Bonjour\u00a0!"
COPY --from="3rdparty" --chown='1:1' /said /said`
    writeFileSync(`${directory}/Containerfile`, file)
    const buildWith = async (name: string, text: string) => {
      writeFileSync(`${directory}/${name}`, text)
      const built = await net.nas.run('build', directory)
      expect(built).toMatchObject({ code: 0 })
      return /^ran (.*)\sSELECT +FROM users$/m.exec(built.stderr)?.[1]
    }
    expect(await buildWith('lock', '1')).toBe('1deep 1deep')
    expect(await buildWith('unbound', '')).toBeUndefined()
    expect(await buildWith('lock', '2')).toBe('1deep2deep 1deep2deep')
  })

  test('gives a changed file a newer time than what a cache mount holds, as make needs', async () => {
    const directory = net.lab.path('made-1')
    mkdirSync(directory)
    const make = '[ -e /out/made -a ! /source -nt /out/made ] || { cp /source /out/made; touch -r /source /out/made; }'
    const file = `FROM scratch\nCOPY --from=team/app:1 /bin /bin\nCOPY source /\nRUN --mount=type=cache,target=/out ${make}; cat /out/made`
    for (const version of ['first', 'second']) {
      writeFileSync(`${directory}/source`, `${version}\n`)
      expect(await build(net.nas, 'made:1', file)).toContain(`\n${version}\n`)
    }
  })

  test('runs a step again when the stage or image that it mounts has changed', async () => {
    const tools = 'FROM scratch\nCOPY --from=team/app:1 /bin /bin'
    const readFrom = (source: string) => `${tools}\nRUN --mount=from=${source},target=/m cat /m/word`
    for (const word of ['first', 'second']) {
      const writing = `${tools}\nRUN echo ${word} >/word`
      expect(await build(net.nas, 'word:1', writing)).not.toContain('UNDERNET_')
      expect(await build(net.nas, 'reader:1', readFrom('word:1'))).toContain(`\n${word}\n`)
      const staged = await build(net.nas, 'reader:2', `${writing.replace('scratch', 'scratch AS a')}\n${readFrom('a')}`)
      expect(staged).toContain(`\n${word}\n`)
      expect(staged).not.toContain('missing')
    }
  })

  test('follows no link out of a build, whether it is in the context, a stage or a cache', async () => {
    const outside = `${net.engines.nas.directory}/outside`
    mkdirSync(outside)
    chmodSync(outside, 0o777)
    writeFileSync(`${outside}/secret`, '')
    const directory = net.lab.path('links')
    mkdirSync(`${directory}/plain`, { recursive: true })
    symlinkSync(outside, `${directory}/plain/link`)
    const build = async (steps: string) => {
      writeFileSync(`${directory}/Containerfile`, `FROM team/app:1 AS a\n${steps}`)
      return await net.nas.run('build', directory)
    }
    // An old Podman may have to repeat a step.
    const plant = `ln -sfn ${outside}`
    for (const [steps, reason] of Object.entries({
      'RUN --mount=source=plain/link,target=/x true': 'is a link',
      'RUN --mount=source=/plain//link/./secret,target=/x true': 'is a link',
      [`RUN --mount=target=/x,rw ${plant} /x/new\nRUN --mount=source=new,target=/x true`]: 'Leave out rw',
      [`RUN ${plant} /link\nFROM a\nRUN --mount=from=a,source=link,target=/x true`]: 'Only a whole stage',
    }))
      expect(await build(steps)).toMatchObject({ code: 2, stderr: expect.stringContaining(reason) })

    const cache = '--mount=type=cache,target=/cache'
    const planted = `RUN ${cache} ${plant} /cache/link && ${plant}/lock /cache/buildah-cache-lockfile`
    const followed = `RUN ${cache}/link --mount=type=cache,id=cache/link,target=/x --mount=source=plain,target=/plain \\
  ! ls /cache/link/secret && ! ls /x/secret && ! ls /plain/link/secret && ! ${plant} /plain/new
RUN ${cache},sharing=locked test -L /cache/link && ! touch /dev/.undernet-lock/new`
    expect(await build(`${planted}\n${followed}`)).toMatchObject({ code: 0 })
    expect(await build(followed)).toMatchObject({ code: 0 })
    expect(readdirSync(outside)).toEqual(['secret'])
    const caches = await run('find', [
      net.engines.nas.directory,
      '-maxdepth',
      '10',
      '-name',
      'buildah-cache*',
      '-type',
      'd',
    ])
    expect(caches.stdout).toContain('/storage/tmp/buildah-cache')
  })

  test('lets a build reach the LAN, but not the machine’s loopback or namespaces, nor the agent by ADD', async () => {
    const lan = Object.values(networkInterfaces())
      .flat()
      .find((one) => one?.family === 'IPv4' && !one.internal)
    const server = createServer(({ socket }, response) => response.end(`reached ${socket.localAddress}\n`))
    await once(server.listen(0, '0.0.0.0'), 'listening')
    onTestFinished(() => void server.close())
    const { port } = server.address() as AddressInfo
    const kinds = ['net', 'pid', 'ipc', 'uts', 'cgroup']
    const steps = [
      // 10.0.2.2 is slirp4netns's address for the machine's loopback.
      `for host in 127.0.0.1 10.0.2.2 ${lan?.address ?? ''}; do timeout 5 wget -qO- http://$host:${port}; done`,
      `for kind in ${kinds.join(' ')}; do readlink /proc/self/ns/$kind; done`,
      'cat /etc/resolv.conf; grep CapEff /proc/self/status',
    ]
    mkdirSync(net.lab.path('probe'))
    const file = `FROM team/app:1\nRUN ${steps.join('; ')}\nADD ${(await net.nas.status()).http}/v2/_catalog /got`
    writeFileSync(net.lab.path('probe/Containerfile'), file)
    const said = await refuses(net.nas, 'build', net.lab.path('probe'))
    expect(said.match(/reached \S+/g) ?? []).toEqual(lan ? [`reached ${lan.address}`] : [])
    expect(said.match(/^\w+:\[\d+\]$/gm)).toHaveLength(kinds.length)
    for (const kind of kinds) expect(said).not.toContain(readlinkSync(`/proc/self/ns/${kind}`))
    expect(/nameserver (\S+)/.exec(said)?.[1]).toMatch(/^(?:10\.0\.2\.3|169\.254\.)/)
    const NET_RAW = 0x2000
    expect(Number(`0x${/CapEff: (\w+)/.exec(said)?.[1]}`) & NET_RAW).toBe(0)
    expect(said).toMatch(/_catalog.*403/)
    expect((await net.engines.nas.containers()).flatMap(({ Names }) => Names).join()).not.toContain('undernet-build')
  })

  test('lets no datagram of a build or an app out to the machine’s loopback', async () => {
    const heard: string[] = []
    await using socket = createSocket('udp6').on('message', (bytes) => heard.push(String(bytes)))
    await once(socket.bind(0), 'listening')
    const { port } = socket.address()
    // Busybox cannot name the device (option 25 is SO_BINDTODEVICE), so the image gets this machine's Perl.
    const script = `for $to (pack('Sna4x8', 2, ${port}, "\\x7f\\0\\0\\1"), pack('Snx19Cx4', 10, ${port}, 1)) {
      socket(S, unpack('S', $to), 2, 0) or next; setsockopt(S, 1, 25, 'tap0') or die $!; send(S, 'out', 0, $to); close S }
      sleep 1; print "tried\\n"`
    const context = net.lab.path('sender')
    mkdirSync(context)
    await run('sh', ['-c', `cp -L --parents /usr/bin/perl $(ldd /usr/bin/perl | grep -o '/[^ ]*') ${context}`])
    writeFileSync(`${context}/send`, script)
    writeFileSync(`${context}/Containerfile`, 'FROM team/app:1\nCOPY . /\nRUN /usr/bin/perl /send')
    await says(net.nas, 'build', context, '--name', 'sender:1')
    expect(await says(net.nas, 'run', '--image', 'sender:1', '--node', 'nas', '--', '/usr/bin/perl', '/send')).toBe(
      'tried',
    )
    // The hook runs under the app's limits, and this one makes nft crash.
    const starved = `name: starved
services: { a: { image: "sender:1", command: sh -c "ulimit -s 8192; /usr/bin/perl /send", ulimits: { stack: { soft: 65536, hard: 8388608 } } } }`
    expect((await net.nas.run('up', net.lab.file('starved.yaml', starved), '--node', 'nas')).code).not.toBe(0)
    expect(heard).toEqual([])
  })

  test('drops what a container sends to a cloud’s metadata, except DNS', async () => {
    // In a network namespace whose only link leads back into it, so that nothing can leave even if the rules fail.
    const link = `ip link add v0 type veth peer name v1; ip link set v0 up; ip link set v1 up
      ip address add 192.0.2.1/24 dev v0; ip address add 2001:db8::1/64 dev v0 nodad; ip route add default dev v0; ip -6 route add default dev v0`
    const targets = ['169.254.169.254/80', '100.100.100.200/80', 'fd00:ec2::254/80', '169.254.77.77/53', '192.0.2.2/80']
    const script = `${link}; "$@"; for to in ${targets.join(' ')}; do echo 2>/dev/null >/dev/udp/$to && echo $to; done`
    const { hook } = JSON.parse(LOOPBACK_HOOK.join('')) as { hook: { args: string[] } }
    const { stdout } = await run('unshare', ['--net', 'bash', '-ec', script, 'bash', ...hook.args])
    expect(stdout.trim().split('\n')).toEqual(targets.slice(3))
  })

  test('builds the services of a compose file', async () => {
    const file = net.lab.file('compose.yaml', '')
    mkdirSync(net.lab.path('project'))
    writeFileSync(
      net.lab.path('project/Other'),
      'FROM app AS a\nARG WORD\nCOPY --from=more . /\nRUN echo $WORD > /word\nFROM a\nRUN false',
    )
    mkdirSync(net.lab.path('more'))
    const inputs =
      'labels: { a: b }, secrets: [key], additional_contexts: { more: ./more, app: "docker-image://team/app:1" }'
    const build = `{ context: project, dockerfile: Other, target: a, args: { WORD: hi }, ${inputs} }`
    const secrets = `secrets: { key: { file: ${net.lab.file('key', 'secret')} } }`
    writeFileSync(file, `name: site\nservices: { job: { build: ${build}, command: cat /word } }\n${secrets}`)
    // The laptop has no Podman, and finds the result of the command that it advises.
    const advice = (await refuses(net.laptop, 'up', file)).replace(/\s+/g, ' ')
    const [, advised = ''] = /`agent --on NAME (.*?)`/.exec(advice) ?? []
    await says(
      net.nas,
      ...advised.replace('VALUE', 'hi').replace('FILE', net.lab.path('key')).replaceAll("'", '').split(' '),
    )
    await expect.poll(() => says(net.laptop, 'image', 'ls')).toContain('site-job')
    await says(net.laptop, 'up', file, '--node', 'nas')
    expect(await says(net.nas, 'logs', '-f', 'site-job')).toBe('hi')
  })

  test('refuses a base image with ONBUILD, and an image that asks for Podman’s environment', async () => {
    const { nas, engines, lab } = net
    await pushBusybox(nas, 'home/trigger:1', { config: { OnBuild: ['RUN true'] } })
    await pushBusybox(nas, 'home/curious:1', { config: { Env: ['*'] } })
    mkdirSync(lab.path('child'))
    writeFileSync(lab.path('child/Containerfile'), 'FROM trigger:1')
    expect(await refuses(nas, 'build', lab.path('child'))).toContain('it has ONBUILD steps')
    expect(await refuses(nas, 'run', '--image', 'curious:1', '--node', 'nas')).toContain('"*" has no value')
    // For a registry that is not mirrored, the config comes from Podman.
    const { api } = engines.nas
    const [listed] = await api.call<{ Id: string }[]>('GET', '/images/json')
    const image = await api.call<{ Id: string; ManifestType: string }>('GET', `/images/${listed?.Id}/json`)
    expect(await exportedConfig(api, image, AbortSignal.timeout(SOON_MS_MAX))).toBeDefined()
  })

  test('gives Podman’s systemd mode to a privileged app, but not to an image that names its command so', async () => {
    const { nas } = net
    const files = { '/bin/systemd': '#!/bin/sh\ncat /proc/mounts\n' }
    await pushBusybox(nas, 'home/init:1', { files, config: { Cmd: ['/bin/systemd'] } })
    const job = ['run', '--image', 'init:1', '--node', 'nas', '--restart', 'no']
    const plain = await says(nas, ...job)
    expect(plain).toContain(' /proc ')
    expect(plain).not.toMatch(/ \/var\/log\/journal | cgroup2? rw/)
    expect(await says(nas, ...job, '--privileged')).toContain(' /var/log/journal ')
    const failing = { files: { '/bin/systemd': '#!/bin/sh\nexit 255\n' }, config: { Cmd: ['/bin/systemd'] } }
    await pushBusybox(nas, 'home/init:2', failing)
    const { stderr } = await nas.run('run', '--image', 'init:2', '--node', 'nas', '--name', 'init', '--offer', '80')
    expect(stderr).toContain('init exited with status 255: if it runs systemd, it needs --privileged')
  })

  test('lets no member enter a privileged app without run:privileged', async () => {
    const { nas, pi } = net
    await says(nas, 'run', '--image', 'team/app:1', '--name', 'wide', '--node', 'nas', '-d', '-v', '/etc:/host')
    await whenInstances(pi, 'wide', (all) => all.length > 0)
    expect(await refuses(pi, 'exec', 'wide', '--', 'true')).toContain('run:privileged wide')
    await says(pi, 'rm', 'wide')
  })

  test('publishes an app only after a warning about its variables, and runs it by name when it runs nowhere', async () => {
    expect(await refuses(net.laptop, 'publish', '--app', 'site')).toMatch(/members of home: TOKEN.*--with-secrets/s)
    const { artifact } = await net.laptop.json<PublishResult>('publish', '--app', 'site', '--with-secrets')
    expect(artifact).toMatchObject({ type: 'app', cid: (await instancesOf(net.laptop, 'site'))[0]?.app })
    await says(net.laptop, 'rm', 'site')
    await findsNamed(net.nas, 'site')
    expect(await says(net.nas, 'search', 'app')).toMatch(/^site +home +app .* runs site:2$/m)
    expect(await says(net.nas, 'show', 'site')).toMatch(/Held by +laptop/)
    const result = await net.nas.run('run', 'site', '--node', 'pi')
    expect(result).toMatchObject({ code: 0, stdout: expect.stringContaining(salt) })
    expect(result.stderr).toContain('site was published by laptop')
    expect(await refuses(net.nas, 'run', 'hello')).toContain('agent run --env-path hello')
  })

  test('lends a login that only Podman has to no member, and keeps what it pulled private', async () => {
    const { laptop, nas, engines, lab } = net
    const target = (await laptop.status()).http ?? ''
    await using closed = await WayToRegistry.open(target, { login: 'me:secret' })
    await using open = await WayToRegistry.open(target)
    const hostOf = ({ url }: WayToRegistry) => `${REGISTRY_HOST}:${new URL(url).port}`
    engines.nas.logIn(hostOf(closed), 'me:secret')
    const [secret, free] = [`${hostOf(closed)}/home/team/app:1`, `${hostOf(open)}/home/team/app:1`]
    const verb = `image:private ${hostOf(closed).replace(':', '-')}/home/team/app`
    const app = (name: string, image: string) => ['run', '--image', image, '--name', name, '--node', 'nas', '-d']
    expect(await refuses(laptop, ...app('thief', secret))).toContain(verb)
    await says(nas, ...app('lent', secret))
    // Now it is in Podman's store.
    expect(await refuses(laptop, ...app('thief', secret))).toContain(verb)
    await whenInstances(laptop, 'lent', (all) => all.length > 0)
    expect(await refuses(laptop, 'exec', 'lent', '--', 'true')).toContain(verb)

    await says(nas, ...app('lent', free))
    await whenInstances(laptop, 'lent', ([one]) => one?.source === free)
    expect(await says(laptop, 'exec', 'lent', '--', 'echo', 'hi')).toBe('hi')
    expect(await refuses(laptop, 'rollback', 'lent')).toContain(verb)
    await says(laptop, 'allow', 'laptop', ...verb.split(' '), '--yes')
    await expect.poll(async () => (await laptop.run('rollback', 'lent')).code).toBe(0)
    await says(nas, 'rm', 'lent')

    mkdirSync(lab.path('lent'))
    writeFileSync(lab.path('lent/Containerfile'), `FROM ${secret}\nENV A=1`)
    expect((await nas.run('build', lab.path('lent'))).stderr).toContain('image:private lent')
  })

  test('says that an outside registry has a newer image, takes it when asked, and can return to the one before', async () => {
    const { laptop, lab } = net
    await using registry = await WayToRegistry.open((await laptop.status()).http ?? '')
    const image = `${REGISTRY_HOST}:${new URL(registry.url).port}/home/team/tock:latest`
    const push = (text: string) => pushBusybox(laptop, 'home/team/tock:latest', { files: { '/www/index.html': text } })
    const look = () => says(laptop, 'exec', 'tag-t', '--', 'sh', '-c', 'cat /www/index.html; ls /tmp; touch /tmp/+used')
    const up = async (more: string, ...flags: string[]) => {
      writeFileSync(lab.path('tag.yaml'), `name: tag\nservices:\n  t: { image: '${image}', ${more} }`)
      await says(laptop, 'up', lab.path('tag.yaml'), '--node', 'nas', ...flags)
      return await look()
    }
    await push('one')
    expect(await up('')).toBe('one')
    await push('two')
    await expect
      .poll(() => says(laptop, 'ps'))
      .toContain(`tag-t: there is a newer ${image}; to update it, run \`agent up --pull\``)
    expect(await up('pull_policy: daily')).toBe('one+used')
    expect(await up('pull_policy: always')).toBe('two')
    expect(await says(laptop, 'ps')).not.toContain('tag-t: there is a newer')
    expect(await up('', '--pull')).toBe('two+used')
    await says(laptop, 'rollback', 'tag-t')
    expect(await look()).toBe('one')
    expect(await up('', '--force-recreate')).toBe('one')
    expect(await up('', '--pull')).toBe('two')
    await says(laptop, 'rm', 'tag-t')

    const own = ['run', '--image', 'team/tock', '--name', 'tag-t', '--node', 'nas']
    await says(laptop, ...own)
    await push('three')
    await expect.poll(() => says(laptop, 'ps')).toContain('there is a newer team/tock:latest')
    await says(laptop, ...own, '--pull')
    expect(await look()).toBe('three')
    await says(laptop, 'rm', 'tag-t')
    expect(await refuses(laptop, 'run', '--image', `${image}-absent`, '--node', 'nas')).toMatch(
      /cannot pull.*Check the name/s,
    )
  })

  async function expectPrivateBuild(nas: RealAgent, member: RealAgent): Promise<void> {
    mkdirSync(net.lab.path('derived'))
    const lines = 'FROM team/app:1\nCOPY --from=closed.example/home/team/app:1 /bin/busybox /taken\nLABEL plan=secret'
    writeFileSync(net.lab.path('derived/Containerfile'), lines)
    const built = await nas.run('build', net.lab.path('derived'), '--name', 'derived:1')
    expect(built).toMatchObject({ code: 0, stderr: expect.stringContaining('image:private derived') })
    const job = ['run', '--image', 'derived:1', '--node', 'pi', '--', 'echo', 'hi']
    const isKnown = async () => (await says(member, 'image', 'ls')).includes('derived')
    await until(isKnown, { what: 'the tag arrives', ms: SOON_MS_MAX, everyMs: 100 })
    expect(await says(member, 'image', 'show', 'home/derived:1', '--json')).not.toContain('secret')
    expect(await refuses(member, ...job)).toContain('image:private derived')
    await allSee([nas, net.pi], ['laptop', 'nas', 'pi'])
    await says(member, 'allow', 'everyone', 'image:private', 'derived', '--yes')
    await expect.poll(async () => (await member.run(...job)).stdout, { timeout: SOON_MS_MAX }).toBe('hi\n')
    for (const one of [nas, net.pi]) {
      const anonymous = `busybox wget -qO- ${(await one.status()).http}/v2/home/derived/manifests/1`
      expect((await run('setpriv', ['--reuid', '65534', 'sh', '-c', anonymous])).stderr).toContain('403')
    }
    // A member that may use the base, but not another's result, builds its own.
    writeFileSync(net.lab.path('derived/Containerfile'), 'FROM derived:1\nENV A=1')
    const again = ['build', net.lab.path('derived'), '--name', 'second:1']
    await says(nas, ...again)
    await expect.poll(() => says(net.pi, 'image', 'ls'), { timeout: SOON_MS_MAX }).toMatch(/second\W+1\b/)
    expect(await net.pi.run(...again)).toMatchObject({
      stdout: expect.stringMatching(/^Built/),
      stderr: expect.stringContaining('image:private second'),
    })
    await net.engines.pi.api.call('POST', '/images/prune')
  }

  test('pulls an image that needs a login and keeps builds on it private, enforces its own signed_images, and runs a stranger’s app only on request', async () => {
    const { lab, engines } = net
    const laptop = await lab.restart(net.laptop, { flags: [] })
    const way = await WayToRegistry.open((await laptop.status()).http ?? '', { login: 'me:secret' })
    onTestFinished(() => way[Symbol.asyncDispose]())
    const auths = { [new URL(way.url).host]: { auth: btoa('me:secret') }, 'direct.invalid': { auth: btoa('me:x') } }
    const auth = lab.file('auth.json', JSON.stringify({ auths }))
    const mirror = ['--registries', `${way.url}?prefix=closed.example`, '--registry-auth', auth]
    const keys = ['--image-keys', lab.file('ci.pub', signer().publicPem), '--signed-images', 'home/site']
    const flags = [...engines.nas.flags, ...mirror, ...keys]
    const nas = await lab.restart(net.nas, { flags })
    const job = ['--name', 'private', '--restart', 'no', '--node', 'nas', '-v', 'data', '--', 'echo', 'hi']
    expect(await says(nas, 'run', '--image', 'closed.example/home/team/app:1', ...job)).toBe('hi')
    // A mirror remembers a tag for some minutes, but not for --pull.
    for (const text of ['old', 'new']) {
      await pushBusybox(laptop, 'home/team/tick:1', { files: { '/www/index.html': text } })
      const pulled = ['run', '--pull', '--image', 'closed.example/home/team/tick:1', '--node', 'nas']
      expect(await says(nas, ...pulled, '--', 'cat', '/www/index.html')).toBe(text)
    }
    const anonymous = `busybox wget -qO- ${(await nas.status()).http}/v2/closed.example/home/team/app/manifests/1`
    expect((await run('setpriv', ['--reuid', '65534', 'sh', '-c', anonymous])).stderr).toContain('403')
    await allSee([laptop, nas], ['laptop', 'nas', 'pi'])
    // Not mirrored, so Podman would pull it with the login.
    for (const host of ['direct.invalid', 'direct.invalid.:443'])
      expect(await refuses(laptop, 'run', '--image', `${host}/app:1`, '--node', 'nas')).toContain(
        'no grant gives image:private direct.invalid/app',
      )
    await expectPrivateBuild(nas, laptop)
    expect(await refuses(laptop, 'run', '--image', 'site:2', '--node', 'nas')).toContain(
      'not signed by a key in image_keys',
    )

    const { artifact } = await nas.json<PublishResult>(
      'publish',
      '--app',
      'private',
      '--name',
      'gift',
      '--network',
      'open',
    )
    await findsNamed(laptop, 'gift', 'open')
    expect(await refuses(laptop, 'run', 'gift')).toMatch(/strangers do.*--from open/s)
    expect(await refuses(laptop, 'run', 'gift', '--from', 'open')).toMatch(
      new RegExp(`Fetching gift from a stranger.*gets the volume data.*${artifact.cid}`, 's'),
    )
    const { stderr } = await laptop.run('run', artifact.cid, '--from', 'open', '--dry-run')
    expect(stderr).toContain('gift was published by a stranger')

    // With two networks, the mirror is shared in neither.
    await says(nas, 'network', 'create', 'work')
    expect(await refuses(laptop, 'exec', 'private', '--', 'true')).toContain(
      'image:private closed.example/home/team/app',
    )
    await says(nas, 'network', 'leave', 'work', '--force')
  })

  test('removes images and environments an hour after their last use, but not those of a rollback', async () => {
    const { api: podman } = net.engines.pi
    const names = async () => {
      const volumes = await podman.call<{ Name: string }[]>('GET', '/volumes/json')
      const images = await podman.call<{ Id: string; RepoTags: string[] | null }[]>('GET', '/images/json')
      return [...volumes.map(({ Name }) => Name), ...images.map(({ Id, RepoTags }) => RepoTags?.join() || Id)].sort()
    }
    for (const { Names } of await net.engines.pi.containers()) await removeContainer(podman, Names[0] ?? '')
    const before = await names()
    const [, owner = ''] = /(un\w{20})-nix:/.exec(before.join()) ?? []
    let nowMs = 0
    const deps = () => ({ podman, owner, unused: new Unused(() => nowMs) }) as never
    const supplies = [new AppImages(deps()), new Environments(deps())]
    const sweep = (...apps: object[]) =>
      Promise.all(supplies.map((one) => one.sweep(() => apps as Supplied[], AbortSignal.timeout(SOON_MS_MAX))))
    const needed = { app: {}, earlier: { image: { repository: 'site', digest: siteDigest } } }
    expect(await sweep(needed)).toEqual([true, true])
    expect(await names()).toEqual(before)
    nowMs += 3_600_000
    expect(await sweep(needed)).toEqual([false, false])
    expect(new Set(await names())).toEqual(new Set([siteDigest, '-empty'].map((one) => expect.stringContaining(one))))
  })

  test('reuses the steps that were built here, but no image that an app has brought', async () => {
    const job = (image: string) => says(net.nas, 'run', '--image', image, '--node', 'nas', '--', '/busybox', 'true')
    await build(net.pi, 'theirs:1', copyTo('/busybox'))
    await expect.poll(() => says(net.nas, 'image', 'ls')).toContain('theirs')
    await job('theirs:1')
    expect(await build(net.nas, 'ours:1', copyTo('/busybox'))).toContain('starts again without the cache')

    await build(net.nas, 'own:1', copyTo('/'))
    await job('own:1')
    const again = await build(net.nas, 'again:1', copyTo('/'))
    expect([again.includes('Using cache'), again.includes('starts again')]).toEqual([true, false])
  })

  test('warns of what a revoked member has built or published, and does not start its app again', async () => {
    const { laptop, nas, pi } = net
    await says(nas, 'build', net.lab.path('theirs-1'), '--name', 'theirs:2')
    await says(
      nas,
      'run',
      '--image',
      'theirs:2',
      '--name',
      'borrower',
      '--node',
      'nas',
      '-d',
      '--',
      '/busybox',
      'sleep',
      '600',
    )
    await says(pi, 'run', '--image', 'team/app:1', '--name', 'draft', '--node', 'nas', '-d')
    const { artifact } = await pi.json<PublishResult>('publish', '--app', 'draft', '--name', 'shared')
    await findsNamed(nas, 'shared')
    await says(nas, 'run', 'shared', '--node', 'nas', '-d')
    await says(nas, 'exec', 'shared', '--', 'touch', '/planted')
    const warnings = async () => (await nas.status()).warnings.map(({ message }) => message).join('\n')
    await says(laptop, 'deny', 'pi', 'run:start', 'shared', '--yes')
    await expect.poll(warnings).toContain('it came from pi, which no longer has run:start shared')
    await says(laptop, 'member', 'revoke', 'pi', '--yes')
    await expect.poll(warnings).toMatch(/no longer trusted: home\/theirs:2/)
    // The app still has the image when its tag is gone.
    await says(nas, 'image', 'rm', 'home/theirs:2')
    expect(await warnings()).toMatch(/no longer trusted: .*home\/theirs:2/)
    await says(nas, 'rm', 'borrower')
    await expect.poll(warnings).not.toContain('home/theirs:2')
    await expect.poll(warnings).toMatch(/shared in home still runs: it came from/)
    await says(nas, 'stop', 'shared')
    expect(await refuses(nas, 'resume', 'shared')).toContain('no longer a member')
    expect(await refuses(nas, 'move', 'shared', 'nas')).toContain('name it by its id')
    await says(nas, 'run', artifact.cid, '--name', 'shared', '--node', 'nas', '-d')
    expect(await says(nas, 'exec', 'shared', '--', 'ls', '/')).not.toContain('planted')
    expect(await build(nas, 'later:1', copyTo('/'))).not.toContain('Using cache')
    expect(await warnings()).not.toContain('shared in home')
  })
})
