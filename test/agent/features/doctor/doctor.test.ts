/** Every finding of `agent doctor` is provoked once, and tells what to do; and where all is well none of them is there. */

import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import {
  chmodSync,
  chownSync,
  copyFileSync,
  globSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs'
import { createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { BlobIndex } from '../../../../agent/engine/content/store/blob-index.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { interceptionChecks, staleWarnings } from '../../../../agent/features/daemon/warnings.ts'
import {
  checkConfig,
  checkKernel,
  checkPorts,
  checkRunDirectory,
  checkSilence,
  checkState,
} from '../../../../agent/features/doctor/commands/checks.ts'
import { type Machine, thisMachine } from '../../../../agent/features/doctor/commands/machine.ts'
import {
  checkAddresses,
  checkClock,
  checkDns,
  checkEngines,
  checkExposure,
  checkGlobalDns,
  checkNix,
} from '../../../../agent/features/doctor/commands/programs.ts'
import { findingsOf } from '../../../../agent/features/doctor/feature.ts'
import { storeCheck } from '../../../../agent/features/nix/warnings.ts'
import { ociConf } from '../../../../agent/features/oci/client-conf.ts'
import { type Examined, peerChecks } from '../../../../agent/features/peers/warnings.ts'
import { dnsConf } from '../../../../agent/features/services/names/client-conf.ts'
import { missingContentWarnings, quotaChecks } from '../../../../agent/features/storage/warnings.ts'
import { type Config, loadConfig } from '../../../../agent/features.ts'
import { Root } from '../../../../agent/system/install/root.ts'
import { MARK } from '../../../../agent/system/systemd/client-marks.ts'
import type { Check } from '../../../../agent/tools/api/schemas.ts'
import { freePort } from '../../../support/agents.ts'
import { oldDatabase } from '../../../support/first-days.ts'
import { needs, PYTHON } from '../../../support/needs.ts'

/** Ids that tests here have seen. */
const provoked = new Set<string>()
/** Of what is well. */
const WELL = ['agent', 'configuration', 'database', 'dns', 'engines', 'nix', 'nix.none', 'peers', 'port', 'state']

function expectFinding(checks: readonly Check[], id: string, state: Check['state'], says: RegExp, next: RegExp): void {
  const found = checks.find((check) => check.id === id)
  expect(found, JSON.stringify(checks)).toMatchObject({
    state,
    message: expect.stringMatching(says),
    next: expect.stringMatching(next),
  })
  provoked.add(id)
}

const ids = (checks: readonly Check[]) => checks.map(({ id }) => id)

/** A machine on which nothing is installed but what a test says. */
function machine(over: Partial<Machine> = {}): Machine {
  return {
    run: async () => undefined,
    read: () => undefined,
    exists: () => false,
    hasZone: async () => true,
    user: () => 'ann',
    ...over,
  }
}

/** An agent that answers these; anything else it refuses. */
function agent(answers: Record<string, unknown>) {
  return {
    get: async <Reply>(path: string) => {
      if (path in answers) return answers[path] as Reply
      throw new AgentError('failed', 'it is off')
    },
    isOwn: async () => true,
  }
}

it('runs no program as the owner of the state, who could take it over, and root stays root', needs('root'), () => {
  const state = mkdtempSync(join(tmpdir(), 'undernet-doctor-'))
  afterAll(() => rmSync(state, { recursive: true, force: true }))
  chownSync(state, 41_990, 41_990)
  const script = `
    const { AgentError } = await import('${new URL('../../../../agent/base/error.ts', import.meta.url).href}')
    const { allChecks } = await import('${new URL('../../../../agent/features/doctor/commands/doctor.ts', import.meta.url).href}')
    const { thisMachine } = await import('${new URL('../../../../agent/features/doctor/commands/machine.ts', import.meta.url).href}')
    const { loadSetup } = await import('${new URL('../../../../agent/features.ts', import.meta.url).href}')
    const users = new Set()
    const run = async () => void users.add(process.getuid())
    const client = { get: async () => { throw new AgentError('not-running', 'it is off') } }
    await allChecks({ client }, await loadSetup(), { ...thisMachine, run })
    console.log(JSON.stringify([[...users], process.getuid()]))`
  const env = { ...process.env, UNDERNET_STATE: state, UNDERNET_CONFIG: '' }
  const printed = execFileSync(process.execPath, ['--input-type=module', '-e', script], { env, encoding: 'utf8' })
  expect(JSON.parse(printed)).toEqual([[0], 0])
})

describe('the running agent', () => {
  const well: Examined = {
    uptimeSeconds: 600,
    peers: [{ path: 'direct', direction: 'in' }],
    version: '0.3.1',
    versions: ['0.3.0', '0.3.9'],
  }

  it('finds nothing where all is well', () => {
    expect(
      [...peerChecks(well), storeCheck(true), ...quotaChecks({ bytes: 10, quotaBytes: 100 }, 1_000)].map(
        ({ state }) => state,
      ),
    ).toEqual(['ok', 'ok'])
    expect(ids([storeCheck(false)])).toContain('nix.none')
    const ignored = storeCheck(false, { message: 'it is ignored', next: 'Run usermod.' })
    expectFinding([ignored], 'nix.store-ignored', 'optional', /ignored/, /usermod/)
  })

  it('says that it reaches everybody through relays only, once it had time to find other ways', () => {
    const peers = [{ path: 'relay', direction: 'out' } as const]
    expectFinding(peerChecks({ ...well, peers }), 'nat.relayed', 'warning', /through relays/, /agent netcheck.*7477/)
    expect(ids(peerChecks({ ...well, peers, uptimeSeconds: 30 }))).not.toContain('nat.relayed')
    expect(ids(peerChecks({ ...well, peers: [...peers, ...well.peers] }))).not.toContain('nat.relayed')
  })

  it('says that others run newer or older agents', () => {
    expectFinding(
      peerChecks({ ...well, versions: ['0.4.0'] }),
      'versions.behind',
      'warning',
      /1 node runs a newer/,
      /Update/,
    )
    expectFinding(peerChecks({ ...well, versions: ['0.2.9'] }), 'versions.others-behind', 'warning', /older/, /Update/)
    expect(ids(peerChecks({ ...well, versions: ['rubbish', '', '1'] }))).toEqual(ids(peerChecks(well)))
  })

  it('says that the quota does not fit on the disk', () => {
    const content = { bytes: 10, quotaBytes: 5_000 }
    expectFinding(quotaChecks(content, 1_000), 'disk.quota', 'warning', /does not fit/, /quota/)
  })

  it('says that what it publishes is not here', () => {
    const unheld = ['letter', 'bundle', 'c', 'd'].map((name) => ({ name, network: 'lab' }))
    const checks = findingsOf([{ warnings: () => missingContentWarnings(unheld) }])
    expectFinding(
      checks,
      'content.missing',
      'warning',
      /4 published artifacts .*: letter, bundle, c, …/,
      /agent get letter.*agent unpublish letter --network lab/,
    )
  })

  it('passes on its warnings, and fails for those that keep a node from its work', () => {
    const warnings = ['clock.off', 'membership.ended'].map((code) => ({ code, message: 'said', next: 'do' }))
    const checks = findingsOf([{ warnings: () => warnings }])
    expect(checks.filter(({ id }) => id === 'clock.off' || id === 'membership.ended')).toEqual([
      { id: 'clock.off', name: 'clock', state: 'warning', message: 'said', next: 'do' },
      { id: 'membership.ended', name: 'membership', state: 'failed', message: 'said', next: 'do' },
    ])
  })
})

describe('without an agent', () => {
  const scratch: string[] = []
  let directory = ''
  beforeEach(() => {
    directory = mkdtempSync(join(tmpdir(), 'undernet-doctor-'))
    scratch.push(directory)
  })
  afterAll(() => {
    for (const path of scratch) rmSync(path, { recursive: true, force: true })
  })

  it('says why it does not answer', () => {
    const silent = (code: 'not-running' | 'not-allowed' | 'failed', next?: string) => [
      checkSilence(new AgentError(code, `it is ${code}`, next === undefined ? {} : { next })),
    ]
    expectFinding(
      silent('not-running', 'Start one with `agent start`.'),
      'agent.down',
      'warning',
      /not-running/,
      /agent start/,
    )
    expectFinding(
      silent('not-allowed', 'As a member of the group.'),
      'agent.not-allowed',
      'failed',
      /not-allowed/,
      /group/,
    )
    expectFinding(silent('failed'), 'agent.silent', 'failed', /failed/, /journalctl/)
  })

  it('finds a configuration that is wrong', () => {
    process.env.UNDERNET_QUOTA = 'much'
    try {
      expectFinding(checkConfig(loadConfig).checks, 'config.invalid', 'failed', /like 20GiB/, /agent start --help/)
    } finally {
      delete process.env.UNDERNET_QUOTA
    }
  })

  it.each(['c2VjcmV0MTIzNDU2Nzg5', '0f8fad5b-d9cb-469f-a165-70867728950e', 'xQw-RtZk_pLmNb-VcXs'])(
    'finds the token %s in a configuration that every user can read, and does not repeat it',
    (token) => {
      const file = join(directory, 'agent.toml')
      const checked = (path: string, mode: number) => {
        writeFileSync(file, `upstreams = ["https://cache.example/${path}"]`)
        chmodSync(file, mode)
        return checkConfig(loadConfig).checks
      }
      process.env.UNDERNET_CONFIG = file
      try {
        expectFinding(checked(token, 0o644), 'config.token', 'warning', /cache.example/, /netrc.*chmod/)
        expect(JSON.stringify(checked(token, 0o644))).not.toContain(token)
        expect(ids([...checked(token, 0o640), ...checked('nix-channels/store', 0o644)])).not.toContain('config.token')
      } finally {
        delete process.env.UNDERNET_CONFIG
      }
    },
  )

  it(
    'finds a program that points at a former address, or at one that systemd does not hold',
    needs('root'),
    async () => {
      const port = await freePort()
      const held = `127.0.0.1:${port}`
      const listener = createServer().listen(port, '127.0.0.1').unref()
      await once(listener, 'listening')
      const put = (path: string, text: string) => {
        mkdirSync(dirname(join(directory, path)), { recursive: true })
        writeFileSync(join(directory, path), text)
      }
      const checked = (http: string, state = 'active') => {
        put('etc/undernet/agent.toml', `http = "${http}"`)
        const run = async () => `Listen=${held} (Stream)\nActiveState=${state}\n`
        return checkAddresses(new Root(directory), machine({ read: (path) => thisMachine.read(path), run }))
      }
      expect(await checked('off', 'inactive')).toEqual([])
      put('etc/containerd/certs.d/docker.io/hosts.toml', `${MARK}${held}\n`)
      expect(await checked(held)).toEqual([])
      const moved = /\d is set in .*hosts.toml.*moved to 127.0.0.1:7500/
      expectFinding(
        await checked('127.0.0.1:7500'),
        'address.stale',
        'failed',
        moved,
        /&& sudo agent install --containers/,
      )
      const warningsAt = (at: number) => staleWarnings({ host: '127.0.0.1', port: at }, directory)
      expect([warningsAt(port), warningsAt(7500)]).toMatchObject([[], [{ message: expect.stringMatching(moved) }]])
      expectFinding(await checked('off'), 'address.stale', 'failed', /no fixed/, /`sudo agent uninstall --containers`/)
      expectFinding(await checked(held, 'inactive'), 'address.not-held', 'failed', /any user/, /enable/)
      // The unit still lists a socket that the agent has shut down.
      await once(listener.close(), 'close')
      expectFinding(await checked(held), 'address.not-held', 'failed', /any user/, /restart .* undernet\.socket/)
    },
  )

  it('does not pass a state directory that its owner cannot read', needs('root'), async () => {
    chownSync(directory, 41_990, 41_990)
    chmodSync(directory, 0)
    expectFinding(await checkState(directory), 'state.check-failed', 'failed', /not checked/, /permissions/)
  })

  it('finds a state directory that is open to others, or of another user', async () => {
    chmodSync(directory, 0o755)
    expectFinding(
      await checkState(directory),
      'state.open',
      'warning',
      /accessible to other users/,
      /restricts the permissions/,
    )
    chmodSync(directory, 0o700)
    expect(ids(await checkState(directory))).toEqual(['state'])
    const { getuid } = process
    process.getuid = () => 54_321
    try {
      expectFinding(await checkState(directory), 'state.other-user', 'failed', /another user/, /--state/)
    } finally {
      if (getuid !== undefined) process.getuid = getuid
    }
  })

  it(
    'has another user’s state examined by a process with nothing of root’s, and says when that was ended',
    needs('root'),
    async () => {
      chownSync(directory, 41_990, 41_990)
      const { execPath } = process
      const program = join(directory, 'program')
      const shown = '$(cut -d" " -f1,6,7 /proc/$$/stat) $(tr "\\0" " " </proc/$$/environ)'
      const answer = `{"result":[{"id":"state","name":"state","state":"ok","message":"%s"}]}`
      writeFileSync(program, `#!/bin/sh\nprintf '${answer}' "${shown}"\n`, { mode: 0o755 })
      try {
        process.execPath = program
        const [check] = await checkState(directory)
        // It leads a session that has no terminal, and was given no variables.
        expect(check?.message).toMatch(/^(\d+) \1 0 $/)
        process.execPath = '/bin/false'
        expectFinding(await checkState(directory), 'state.check-failed', 'failed', /without a result/, /again/)
      } finally {
        process.execPath = execPath
      }
    },
  )

  it('finds a disk that is nearly full', needs('mounts'), async () => {
    const disk = join(directory, 'disk')
    mkdirSync(disk)
    execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=1m,mode=0700', 'tmpfs', disk])
    try {
      expectFinding(await checkState(disk), 'disk.low', 'warning', /only .* free/, /Free some space/)
    } finally {
      execFileSync('umount', [disk])
    }
  })

  it('finds databases that are damaged, of a newer agent, or of one that was killed, and a restore that was not ended', async () => {
    const path = join(directory, 'state.db')
    oldDatabase(path)
    chmodSync(directory, 0o700)
    expect(ids(await checkState(directory))).toEqual(['state', 'database'])
    const db = openDatabase(path)
    new BlobIndex(db)
    const killed = mkdtempSync(join(tmpdir(), 'undernet-doctor-'))
    scratch.push(killed)
    for (const name of ['state.db', 'state.db-wal']) copyFileSync(join(directory, name), join(killed, name))
    expectFinding(await checkState(killed), 'database.unclean', 'warning', /did not shut down cleanly/, /next starts/)
    db.exec("UPDATE schema_versions SET version = 9 WHERE part = 'catalog'")
    db.close()
    expectFinding(
      await checkState(directory),
      'state.newer',
      'failed',
      /newer agent \(catalog 9/,
      /restore --before-upgrade/,
    )
    writeFileSync(path, 'not a database, not at all')
    expectFinding(await checkState(directory), 'database.corrupt', 'failed', /damaged/, /rebuilds it from its spare/)
    mkdirSync(join(directory, 'restoring'))
    expectFinding(await checkState(directory), 'restore.unfinished', 'failed', /did not finish/, /agent restore/)
  })

  it('finds ports that are taken, not allowed, or of an address that is not here', needs('root'), async () => {
    const other = createServer()
    await new Promise<void>((resolve) => other.listen(0, '127.0.0.1', resolve))
    const { port } = other.address() as { port: number }
    const free = { listen: [], http: undefined, proxy: undefined, dns: undefined }
    const config = (over: Partial<Config>) => ({ ...free, ...over }) as unknown as Config
    try {
      const http = { host: '127.0.0.1', port }
      expectFinding(
        await checkPorts(config({ http })),
        'port.taken',
        'failed',
        /a program of user \w+ is already listening/,
        /ss -ltnp.*--http/,
      )
      const listen = ['/ip4/192.0.2.77/tcp/0']
      expectFinding(await checkPorts(config({ listen })), 'port.no-address', 'warning', /192.0.2.77/, /--listen/)
      expectFinding(
        await checkPorts(config({ proxy: { host: 'no.such.host.invalid', port: 1 } })),
        'port.unusable',
        'failed',
        /no.such.host/,
        /--proxy/,
      )
      expect(ids(await checkPorts(config({ dns: { host: '127.0.0.1', port: 0 } })))).toEqual(['port'])
      const systemd = { ...thisMachine, run: async () => `Listen=127.0.0.1:${port} (Stream)\nActiveState=active\n` }
      const [held] = await checkPorts(config({ http }), systemd)
      expect(held).toMatchObject({ id: 'port', state: 'ok', message: expect.stringContaining('systemd holds it') })
    } finally {
      other.close()
    }
  })

  it('finds a port that a user may not have', needs('namespaces', 'second user'), async () => {
    const privileged = join(directory, 'privileged.ts')
    const checks = new URL('../../../../agent/features/doctor/commands/checks.ts', import.meta.url).href
    writeFileSync(
      privileged,
      `import { checkPorts } from '${checks}'
       console.log(JSON.stringify(await checkPorts({ listen: ['/ip4/127.0.0.1/tcp/81'] })))`,
    )
    chmodSync(directory, 0o755)
    const as = ['--reuid', '65534', '--clear-groups', '--bounding-set', '-all', '--inh-caps', '-all']
    const command = `echo 1024 > /proc/sys/net/ipv4/ip_unprivileged_port_start && ip link set lo up && exec setpriv ${as.join(' ')} ${process.execPath} ${privileged}`
    const out = execFileSync('unshare', ['--net', 'sh', '-c', command], { encoding: 'utf8' })
    expectFinding(JSON.parse(out) as Check[], 'port.not-allowed', 'failed', /tcp\/81/, /--listen/)
  })
})

describe('beside the agent', () => {
  const url = 'http://127.0.0.1:7478/nix'
  const publicKey = `node-1:${'A'.repeat(43)}=`
  const nixConf = agent({ 'nix-conf': { url, publicKey, lines: [] } })
  const conf = (lines: Record<string, string>) =>
    Object.entries(lines)
      .map(([key, value]) => `${key} = ${value}`)
      .join('\n')
  const right = { substituters: `${url}/ https://cache.nixos.org`, 'trusted-public-keys': `other:x ${publicKey}` }
  const nix = (own: Record<string, string>, system = own) =>
    machine({ run: async (_command, _args, env) => conf(env === undefined ? own : system) })

  it('finds what is missing in nix.conf', async () => {
    expect(await checkNix(nixConf, machine())).toMatchObject([{ id: 'nix', state: 'ok', message: /not installed/ }])
    expect(ids(await checkNix(nixConf, nix(right)))).toEqual(['nix'])
    expectFinding(
      await checkNix(nixConf, nix({})),
      'nix.not-configured',
      'optional',
      /does not use/,
      /agent nix-conf.*nix-daemon/,
    )
    const keyless = { ...right, 'trusted-public-keys': 'other:x' }
    expectFinding(await checkNix(nixConf, nix(keyless)), 'nix.key-untrusted', 'warning', /node-1/, /agent nix-conf/)
    expect(ids(await checkNix(agent({}), nix(right)))).toEqual(['nix'])
  })

  it('finds lines that nix-daemon does not take from this user', async () => {
    const system = { 'trusted-users': 'root bob' }
    expectFinding(
      await checkNix(nixConf, nix(right, system)),
      'nix.user-untrusted',
      'warning',
      /trusted-users/,
      /\/etc\/nix/,
    )
    for (const trusted of ['root ann', '*', '@wheel'])
      expect(ids(await checkNix(nixConf, nix(right, { 'trusted-users': trusted })))).toEqual(['nix'])
  })

  it('finds a Nix database that the agent cannot read', async () => {
    const seen: Check[] = [{ id: 'nix.none', name: 'nix', state: 'ok', message: '' }]
    const here = { ...nix(right), exists: () => true }
    expectFinding(await checkNix(nixConf, here, seen), 'nix.unreadable', 'warning', /cannot read its database/, /ls -l/)
    expect(ids(await checkNix(nixConf, nix(right), seen))).toEqual(['nix'])
  })

  it('finds engines that do not pull through the agent, of those that are installed', async () => {
    const answers = Object.fromEntries(
      (['podman', 'containerd', 'docker'] as const).map((program) => [
        `oci-conf/${program}`,
        ociConf(program, 'http://127.0.0.1:7478', [{ prefix: 'docker.io', url: 'https://registry-1.docker.io' }]),
      ]),
    )
    const installed = (engine: string, read: Machine['read'] = () => undefined) =>
      machine({ run: async (command) => (command === engine ? 'version 1' : undefined), read })
    expect(await checkEngines(agent(answers), machine())).toEqual([])
    const find = async (engine: string) => await checkEngines(agent(answers), installed(engine))
    expectFinding(
      await find('podman'),
      'podman.mirror-missing',
      'optional',
      /undernet\.conf/,
      /agent oci-conf podman \| sudo install -D/,
    )
    expectFinding(
      await find('containerd'),
      'containerd.mirror-missing',
      'optional',
      /hosts\.toml/,
      /agent oci-conf containerd/,
    )
    expectFinding(await find('docker'), 'docker.mirror-missing', 'optional', /daemon\.json/, /agent oci-conf docker/)
    const laidOut =
      '{\n "registry-mirrors": [\n"http://127.0.0.1:7478"\n],\n  "insecure-registries": [\n "127.0.0.1:7478", "10.0.0.1:5000"\n],\n "debug": true }\n'
    const own = { docker: laidOut.replace(', "10.0.0.1:5000"', ',\n"10.0.0.1:5000"') }
    expect(
      ids(
        await checkEngines(
          agent(answers),
          installed('docker', () => own.docker),
        ),
      ),
    ).toEqual(['engines'])
    expect(await checkEngines(agent({}), installed('podman'))).toEqual([])
  })

  it('finds a resolver that does not ask the agent', async () => {
    const dns = agent({
      'dns-conf': dnsConf({ host: '127.0.0.1', port: 7453 }, ['home.internal', 'lab.internal'], null),
    })
    const lost = machine({
      hasZone: async (name) => name !== 'lab.internal',
      exists: (path) => /resolve$|undernet.service/.test(path),
    })
    expectFinding(
      await checkDns(dns, lost),
      'dns.not-routed',
      'optional',
      /under lab\.internal do not/,
      /sudo agent install --dns/,
    )
    expectFinding(
      await checkDns(dns, { ...lost, exists: (path) => path.includes('dnsmasq') }),
      'dns.not-routed',
      'optional',
      /./,
      /agent dns-conf dnsmasq/,
    )
    const byHand = { ...lost, exists: (path: string) => path === '/run/systemd/resolve' }
    expectFinding(await checkDns(dns, byHand), 'dns.not-routed', 'optional', /./, /dns-conf systemd-resolved/)
    const read = () => '[Resolve]\nDNS=127.0.0.1:7453\nDomains=~home.internal ~lab.internal\n'
    expectFinding(checkGlobalDns({ ...byHand, read }), 'dns.global', 'failed', /all of this/, /sudo rm/)
    const plain = await checkDns(dns, { ...lost, exists: () => false })
    expectFinding(plain, 'dns.not-routed', 'optional', /./, /apt install systemd-resolved.*agent install --dns/)
    const broken = await checkDns(dns, { ...lost, exists: () => true })
    expectFinding(broken, 'dns.not-routed', 'warning', /./, /status undernet-dns/)
    expect(ids(await checkDns(dns, machine()))).toEqual(['dns'])
    const caching = await checkDns(dns, machine({ run: async () => '812\n' }))
    expectFinding(caching.slice(1), 'dns.dnsmasq', 'optional', /forge/, /cache-size=0/)
    const besideFilter = async (port: number, links = '') =>
      ids(
        await checkDns(
          dns,
          machine({
            run: async () => `127.0.0.1:454\n${links}`,
            read: () => `server=/home.internal/127.0.0.1#${port}\n`,
          }),
        ),
      )
    expect(await besideFilter(454)).toEqual(['dns'])
    expect(await besideFilter(7453)).toContain('dns.dnsmasq')
    expect(await besideFilter(454, 'Link 5 (undernet-names)')).toContain('dns.dnsmasq')
    expect(await besideFilter(454, 'Link 5 (undernet-names): 127.0.0.1:454')).toEqual(['dns'])
    const forLan = { ...lost, run: async () => '812\n', read: () => 'server=/home.internal/127.0.0.1#7453\n' }
    expect(ids(await checkDns(dns, forLan))).toContain('dns.dnsmasq')
    expect(ids(await checkExposure(new Root(), forLan))).toContain('dns.dnsmasq')
    const lying = { ...dns, get: async () => ({ domains: ['a\nDNS=10.0.0.1'] }) as never }
    await expect(checkDns(lying, machine())).rejects.toThrow('invalid response')
    const searching = (list: string) => checkDns(dns, machine({ read: () => `search ${list}\n`, exists: () => true }))
    expect(ids(await searching('home.internal .'))).toEqual(['dns'])
    expectFinding(
      (await searching('home.internal cafe.example')).slice(1),
      'dns.search-domain',
      'optional',
      /offline/,
      /sudo ln/,
    )
    expect(await checkDns(agent({}), lost)).toEqual([])
  })

  it('finds a kernel on which the guards of ports do not hold', async () => {
    expectFinding(await checkKernel(async () => true), 'kernel.ports-shared', 'optional', /any local user/, /update/)
    expect(await checkKernel(async () => false)).toEqual([])
  })

  it('names the directories through which any user can fill /run, where the service is installed', () => {
    const run = mkdtempSync(join(tmpdir(), 'undernet-run-'))
    onTestFinished(() => rmSync(run, { recursive: true }))
    mkdirSync(`${run}/screen`)
    chmodSync(`${run}/screen`, 0o1777)
    expect(checkRunDirectory(run)).toEqual([])
    mkdirSync(`${run}/systemd/generator/undernet.socket.d`, { recursive: true })
    expectFinding(checkRunDirectory(run), 'run.fillable', 'optional', /through \S+screen, /, /fstab/)
    chmodSync(`${run}/screen`, 0o775)
    expect(checkRunDirectory(run)).toEqual([])
  })

  it('finds a clock that nothing keeps', async () => {
    const clock = (said: string | null | undefined) => checkClock(machine({ run: async () => said }))
    expectFinding(await clock('no\n'), 'clock.unsynchronised', 'optional', /NTP/, /systemd-timesyncd/)
    expect([...(await clock('yes\n')), ...(await clock(null)), ...(await clock(undefined))]).toEqual([])
  })
})

it.each(['127.0.0.1', '0.0.0.0'])(
  'reports another user who waits for the clients of %s',
  needs('second user', 'python3'),
  async (host) => {
    const port = await freePort()
    // IP_MINTTL hides the reset, so the socket goes on connecting.
    const script = `import socket, sys
s = socket.socket(); s.setsockopt(1, socket.SO_REUSEADDR, 1); s.setsockopt(0, 21, 255); s.setblocking(False)
s.bind(('127.0.0.1', ${port})); print(flush=True); sys.stdin.readline(); s.connect_ex(('127.0.0.1', 9)); sys.stdin.read()`
    const rival = spawn(PYTHON, ['-c', script], { uid: 65534, cwd: '/' })
    onTestFinished(() => void rival.kill())
    await once(rival.stdout, 'data')
    await using server = createServer()
    await once(server.listen(port, host), 'listening')
    expect(interceptionChecks()).toEqual([])
    rival.stdin.write('\n')
    await expect.poll(interceptionChecks).toHaveLength(1)
    expectFinding(interceptionChecks(), 'ports.intercepted', 'failed', /user nobody/, /reboot/)
  },
)

describe('every finding', () => {
  it('of doctor and of the agent is provoked by a test', needs('mounts', 'namespaces', 'second user'), () => {
    const sources = [
      'agent/features/doctor/commands/!(bugreport|redaction).ts',
      'agent/features/*/warnings.ts',
      'agent/engine/state/examine.ts',
      'agent/system/helpers/state/checks.ts',
    ]
    const text = (file: string) => readFileSync(file, 'utf8')
    const idsIn = (file: string) => [...text(file).matchAll(/'([a-z]+\.[a-z-]+)'/g)].map(([, id]) => id ?? '')
    const engines = ['podman', 'containerd', 'docker'].map((engine) => `${engine}.mirror-missing`)
    const codes = globSync('agent/**/*warnings.ts').flatMap((file) =>
      [...text(file).matchAll(/\bcode: (?:\w+ \? )?'([a-z]+\.[a-z-]+)'(?: : '([a-z]+\.[a-z-]+)')?/g)].flatMap(
        ([, one, other]) => [one ?? '', other ?? one ?? ''],
      ),
    )
    // Those of a network have a table.
    codes.push(...idsIn('agent/features/network-admin/warnings.ts'))
    expect(codes.length).toBeGreaterThan(20)
    const declared = new Set([...sources.flatMap((pattern) => globSync(pattern).flatMap(idsIn)), ...engines])
    const own = [...declared].filter((id) => !codes.includes(id) && !WELL.includes(id) && !id.endsWith('.ts'))
    expect(own.filter((id) => !provoked.has(id))).toEqual([])
    // config.invalid, content.missing and address.stale are warnings, so they are not among `own`.
    expect(own.length).toBeGreaterThanOrEqual(provoked.size - 4)
    const tests = globSync(['test/**/*.test.ts', 'test/**/*.ts']).map(text).join('\n')
    expect([...new Set(codes)].filter((code) => !tests.includes(code))).toEqual([])
  })
})
