/** What Nix, container engines and the resolver are given, from what the agent says. */

import { execFileSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { parse } from 'smol-toml'
import { describe, expect, it } from 'vitest'
import { nixConf } from '../../../../agent/features/nix/client-conf.ts'
import { HIDDEN_DAEMON_FILE, hideNixDaemon } from '../../../../agent/features/nix/install/nix-daemon.ts'
import { nixConfOf } from '../../../../agent/features/nix/install/settings.ts'
import { ociConf } from '../../../../agent/features/oci/client-conf.ts'
import { containerdConf } from '../../../../agent/features/oci/install/part.ts'
import { ociConfOf } from '../../../../agent/features/oci/install/settings.ts'
import { dnsConf } from '../../../../agent/features/services/names/client-conf.ts'
import { ZONES_FILTER } from '../../../../agent/features/services/names/install/dns-unit.ts'
import { dnsConfOf } from '../../../../agent/features/services/names/install/settings.ts'
import { loadSetup } from '../../../../agent/features.ts'
import { withBlock } from '../../../../agent/system/install/block.ts'
import { planChanges } from '../../../../agent/system/install/change.ts'
import type { Command } from '../../../../agent/system/install/machine.ts'
import { Manifest } from '../../../../agent/system/install/manifest.ts'
import { commandsFor, restartPrograms } from '../../../../agent/system/install/restarts.ts'
import { Root } from '../../../../agent/system/install/root.ts'
import type { Asking } from '../../../../agent/system/install/service-config.ts'
import { MARK, marksIn } from '../../../../agent/system/systemd/client-marks.ts'
import { Tree } from './tree.ts'

const URL = 'http://127.0.0.1:7478'
const LOCAL = { host: '127.0.0.1', port: 7453 }
const REGISTRIES = [{ prefix: 'docker.io', url: 'https://registry-1.docker.io' }]
const KEY = `home-1:${'A'.repeat(43)}=`
const CONTAINERD = ociConf('containerd', URL, REGISTRIES)
const CRI = CONTAINERD.files[0]?.lines ?? []

const { clients } = await loadSetup()
const client = (name) => clients.find((part) => part.name === name)
const filesOf = (name, agent, root) => client(name).settings(agent, root)
const refreshedFiles = async (name, root) => (await client(name).refreshed(root)).wanted

/** An agent that says what it is given. */
function agentSaying(answers: Record<string, unknown>) {
  return { get: async <Reply>(path: string) => answers[path] as Reply, isOwn: async () => true }
}

describe('filesOf', () => {
  it('gives Nix and the resolver their lines, of the agent its key only', async () => {
    using tree = new Tree()
    tree.put('etc/undernet/agent.toml', 'http = "127.0.0.1:7578"\n')
    const root = new Root(tree.directory)
    const agent = agentSaying({
      'nix-conf': { ...nixConf(`${URL}/nix`, KEY), lines: ['post-build-hook = /x'] },
      'dns-conf': { ...dnsConf({ host: '127.0.0.1', port: 1 }, ['home.internal'], null), resolvers: [] },
    })
    const { lines } = nixConf('http://127.0.0.1:7578/nix', KEY)
    const settings = await filesOf('nix', agent, root)
    expect(() => settings.checkUpdate(['/etc/nix/nix.conf'])).toThrow(`new signing key, ${KEY}`)
    expect(settings).toMatchObject({
      wanted: [{ kind: 'block', part: 'nix', path: '/etc/nix/nix.conf', lines: [`${MARK}127.0.0.1:7578`, ...lines] }],
      notes: [],
    })
    const { wanted } = await filesOf('dns', agent, root)
    expect(wanted).toMatchObject([
      {
        path: '/etc/systemd/system/undernet-dns.service',
        text: expect.stringMatching(/dns undernet-dns 127\.0\.0\.1:454\n/),
      },
      { path: '/etc/systemd/system/undernet-dns-zones.socket' },
      { path: '/etc/systemd/system/undernet-dns-zones.service' },
      { kind: 'link', path: '/etc/systemd/system/systemd-resolved.service.wants/undernet-dns.service' },
      {
        path: '/etc/systemd/system/undernet-resolver.socket',
        text: expect.stringContaining('\nListenDatagram=127.0.0.1:453\n'),
      },
      { path: '/etc/systemd/system/undernet-low-ports.socket' },
      {
        path: '/etc/systemd/system/undernet-low-ports.service',
        text: expect.stringContaining('=/usr/local/bin/agent bind-low-ports\n'),
      },
      { path: '/etc/systemd/system/undernet-dns-filter.socket' },
      { path: '/etc/systemd/system/undernet-dns-filter.service', text: expect.stringContaining('agent filter-dns\n') },
      { path: '/etc/systemd/system/undernet.service.d/low-ports.conf', text: expect.not.stringContaining('Capabilit') },
      {
        path: '/etc/systemd/system/systemd-resolved.service.d/undernet.conf',
        text: expect.stringContaining('LimitNOFILE'),
      },
    ])
    expect(
      commandsFor(
        clients,
        wanted.map(({ path }) => path),
      ).slice(2),
    ).toEqual([
      ['systemctl', 'daemon-reload'],
      [
        'systemctl',
        'stop',
        'undernet-low-ports.socket',
        'undernet-low-ports.service',
        'undernet-dns-filter.socket',
        'undernet-dns-filter.service',
      ],
      ['systemctl', 'try-restart', 'systemd-resolved.service'],
      ['systemctl', 'try-restart', 'undernet.service'],
    ])
  })

  it('restarts the services that would otherwise keep trusting a released port', () => {
    const commands = commandsFor(clients, ['/etc/containers/registries.conf.d/undernet.conf'])
    expect(commands.map((command) => command.at(-1))).toEqual(['podman.service', 'crio.service'])
  })

  it('gives each engine its files, by the configuration and without the agent', async () => {
    using tree = new Tree()
    tree.put('etc/containers/policy.json', '{}')
    tree.put('etc/containerd/config.toml', 'version = 2\n')
    tree.put('etc/undernet/agent.toml', 'registries = ["https://registry-1.docker.io?prefix=docker.io"]\n')
    const { wanted, notes } = await filesOf('containers', agentSaying({}), new Root(tree.directory))
    expect(wanted.map(({ kind, path }) => [kind, path])).toEqual([
      ['file', '/etc/containers/registries.conf.d/undernet.conf'],
      ['file', '/etc/containerd/certs.d/docker.io/hosts.toml'],
      ['file', '/etc/containerd/certs.d/127.0.0.1:7478/hosts.toml'],
      ['block', '/etc/containerd/config.toml'],
    ])
    const mark = `${MARK}127.0.0.1:7478\n`
    expect(wanted[1]).toMatchObject({ text: `${mark}${CONTAINERD.files[1]?.lines.join('\n')}\n` })
    expect(wanted.slice(0, 3)).toMatchObject(Array(3).fill({ text: expect.stringContaining(mark) }))
    expect(notes).toEqual([])
  })

  it('leaves nix.conf alone if its owner has added the settings, which have no mark', async () => {
    using tree = new Tree()
    const conf = nixConf('http://127.0.0.1:7478/nix', KEY)
    tree.put('etc/nix/nix.conf', conf.lines.join('\n'))
    const root = new Root(tree.directory)
    const { wanted } = await filesOf('nix', agentSaying({ 'nix-conf': conf }), root)
    expect(planChanges(wanted, root, Manifest.load(root))).toMatchObject([{ action: 'keep' }])
  })

  it('needs addresses that stay', async () => {
    using tree = new Tree()
    tree.put('etc/undernet/agent.toml', 'http = "127.0.0.1:0"\ndns = "off"\n')
    const agent = agentSaying({ 'nix-conf': nixConf(`${URL}/nix`, KEY), 'dns-conf': dnsConf(LOCAL, [], null) })
    for (const part of ['nix', 'dns'] as const)
      await expect(filesOf(part, agent, new Root(tree.directory))).rejects.toThrow(/no fixed port/)
  })
})

it('an upgrade that cannot rely on the agent updates the settings, but adds no key, registry or address', async () => {
  using tree = new Tree()
  const [root, mark] = [new Root(tree.directory), `${MARK}127.0.0.1:7478`]
  expect([await refreshedFiles('nix', root), await refreshedFiles('containers', root)]).toEqual([[], []])
  tree.put('etc/nix/nix.conf', withBlock('', [mark, `extra-trusted-public-keys = ${KEY}`]))
  expect(await refreshedFiles('nix', root)).toMatchObject([{ lines: [mark, ...nixConf(`${URL}/nix`, KEY).lines] }])
  tree.put('etc/undernet/agent.toml', 'registries = ["https://old.example", "https://new.example"]\n')
  tree.put('etc/containers/registries.conf.d/undernet.conf', `${mark}\nprefix = "old.example"\n`)
  const files = await refreshedFiles('containers', root)
  expect(files).toMatchObject([{ text: expect.stringContaining('127.0.0.1:7478/old.example') }])
  expect(JSON.stringify(files)).not.toContain('new.example')
  tree.put('etc/undernet/agent.toml', 'http = "127.0.0.1:8000"\n')
  expect(await refreshedFiles('containers', root)).toEqual([])
})

it('leaves the nix.conf of Determinate Nix alone, which is replaced, unless the settings are there already', async () => {
  using tree = new Tree()
  const [root, agent] = [new Root(tree.directory), agentSaying({ 'nix-conf': nixConf(`${URL}/nix`, KEY) })]
  const theirs = '# do not modify! this file will be replaced!\nmax-jobs = auto\n!include nix.custom.conf\n'
  const [path, lines] = ['/etc/nix/nix.custom.conf', [`${MARK}127.0.0.1:7478`, ...nixConf(`${URL}/nix`, KEY).lines]]
  tree.put('etc/nix/nix.conf', theirs)
  const settings = await filesOf('nix', agent, root)
  expect(settings).toMatchObject({ wanted: [{ path, lines }] })
  expect(() => settings.checkUpdate([path])).toThrow(KEY)
  expect(commandsFor(clients, [path])).toEqual([['systemctl', 'try-restart', 'nix-daemon.service']])
  tree.put(path.slice(1), withBlock('', lines))
  expect(await refreshedFiles('nix', root)).toMatchObject([{ path, lines }])
  expect(marksIn(tree.directory, (file) => readFileSync(file, 'utf8'))).toMatchObject([{ address: '127.0.0.1:7478' }])
  tree.put('etc/nix/nix.conf', withBlock(theirs, lines))
  expect(await filesOf('nix', agent, root)).toMatchObject({ wanted: [{ path: '/etc/nix/nix.conf' }] })
})

describe('what an agent says for the configuration of others', () => {
  it('is made into the lines that it would give itself', async () => {
    const said = {
      'nix-conf': nixConf(`${URL}/nix`, KEY),
      'dns-conf': dnsConf({ host: '::1', port: 53 }, ['home.internal'], '77.127.in-addr.arpa'),
      'oci-conf/podman': ociConf('podman', URL, REGISTRIES),
    }
    const agent = agentSaying(said)
    expect(await nixConfOf(agent)).toEqual(said['nix-conf'])
    expect(await dnsConfOf(agent)).toEqual(said['dns-conf'])
    expect(await ociConfOf(agent, 'podman')).toEqual(said['oci-conf/podman'])
  })

  it('routes only the zones of networks to it', () => {
    const valid = 'home.internal\n77.127.in-addr.arpa\n'
    const hostile = [
      '.',
      'com',
      'internal',
      'google.internal',
      'a.internal com',
      '*.internal',
      '10.in-addr.arpa',
      'com\0a.internal',
    ]
    expect(execFileSync('sh', ['-c', ZONES_FILTER], { input: valid + hostile.join('\n'), encoding: 'utf8' })).toBe(
      valid,
    )
    expect(String(execFileSync('sh', ['-c', `seq -f a%g.internal 500 | ${ZONES_FILTER} | wc -l`]))).toBe('17\n')
  })

  it('is refused where a value has another form', async () => {
    const hook = '\npost-build-hook = /x'
    const nix = nixConf(`${URL}/nix`, KEY)
    const dns = dnsConf(LOCAL, ['home.internal'], null)
    const oci = ociConf('containerd', URL, REGISTRIES)
    const lies: [(agent: Asking) => Promise<unknown>, string, object][] = [
      [nixConfOf, 'nix-conf', { ...nix, publicKey: KEY + hook }],
      [nixConfOf, 'nix-conf', { ...nix, publicKey: `$(id)${KEY}` }],
      [nixConfOf, 'nix-conf', { ...nix, publicKey: `${hook} ${KEY}` }],
      [nixConfOf, 'nix-conf', { ...nix, url: `${URL}${hook}/nix` }],
      [nixConfOf, 'nix-conf', { ...nix, url: 'http://192.0.2.1:80/nix' }],
      [nixConfOf, 'nix-conf', { ...nix, publicKey: 'a'.repeat(128) + KEY }],
      [nixConfOf, 'nix-conf', { lines: nix.lines }],
      [dnsConfOf, 'dns-conf', { ...dns, domains: ['com'] }],
      [dnsConfOf, 'dns-conf', { ...dns, domains: ['google.internal'] }],
      [dnsConfOf, 'dns-conf', { ...dns, domains: [`home.internal${hook}`] }],
      [dnsConfOf, 'dns-conf', { ...dns, address: '192.0.2.1:53' }],
      [dnsConfOf, 'dns-conf', { ...dns, reverse: 'in-addr.arpa' }],
      [(agent) => ociConfOf(agent, 'containerd'), 'oci-conf/containerd', { ...oci, url: `${URL}"` }],
      ...['../../../cron.d', 'docker.io"', 'a/b'].map((prefix): (typeof lies)[number] => [
        (agent) => ociConfOf(agent, 'containerd'),
        'oci-conf/containerd',
        { ...oci, registries: [{ prefix, url: 'https://registry.example' }] },
      ]),
    ]
    for (const [ask, path, said] of lies)
      await expect(ask(agentSaying({ [path]: said })), JSON.stringify(said)).rejects.toMatchObject({ code: 'failed' })
  })
})

describe("containerd's own file", () => {
  it('gets the lines where there are none, and stays sound', () => {
    for (const there of [undefined, 'version = 2\n', 'version = 2\n[plugins."x"]\n  a = 1', '']) {
      const wanted = containerdConf(CRI, there)
      if (wanted === undefined || typeof wanted === 'string' || wanted.kind !== 'block')
        throw new Error(JSON.stringify(wanted))
      expect(parse(withBlock(there ?? '', wanted.lines))).toMatchObject({
        plugins: { 'io.containerd.grpc.v1.cri': { registry: { config_path: '/etc/containerd/certs.d' } } },
      })
    }
  })

  it('gets the same again, when it has them', () => {
    const wanted = containerdConf(CRI, withBlock('version = 2\n', CRI))
    expect(wanted).toMatchObject({ kind: 'block', lines: CRI })
    const first = withBlock('', ['version = 2', ...CRI])
    expect(containerdConf(CRI, first)).toMatchObject({ lines: ['version = 2', ...CRI] })
  })

  it('is left when it says the same, and to its owner when it says something else', () => {
    const table = '[plugins."io.containerd.grpc.v1.cri".registry]\n'
    expect(containerdConf(CRI, `version = 2\n${table}  config_path = "/etc/containerd/certs.d"\n`)).toBeUndefined()
    for (const other of [`${table}  config_path = "/elsewhere"\n`, `${table}  headers = {}\n`, 'not = [toml'])
      expect(containerdConf(CRI, other)).toContain('config_path = "/etc/containerd/certs.d"')
  })
})

describe('commandsFor', () => {
  it('tells only those whose files were changed', () => {
    expect(commandsFor(clients, ['/etc/nix/nix.conf', '/etc/x'])).toEqual([
      ['systemctl', 'try-restart', 'nix-daemon.service'],
    ])
  })
})

it('lets Nix trust the key only once the old agent has really ended', async () => {
  const restarted = (...answers: string[]) => hideNixDaemon(async () => ({ status: 0, output: answers.shift() ?? '' }))
  await expect(restarted('old', '', 'stop-sigterm', 'old')).rejects.toThrow('did not restart')
  await restarted('old', '', 'running', 'new')
  await restarted('old', '', 'auto-restart')
})

it('restarts nothing more once systemd has kept its old units, and names all that is left to do', async () => {
  const verbs: unknown[] = []
  const run = async ([, verb]: Command) => {
    verbs.push(verb)
    return { status: 1, output: 'not enough space' }
  }
  expect((await restartPrograms(commandsFor(clients, [HIDDEN_DAEMON_FILE]), run)).refusal).toMatchObject({
    message: expect.stringContaining('not enough space'),
    next: 'Fix that, then run: sudo systemctl daemon-reload; sudo systemctl try-restart undernet.service',
  })
  expect(verbs).toEqual(['daemon-reload'])
})
