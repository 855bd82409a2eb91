/**
 * `npm run soak -- vpn-install [12|13]`: `agent install --vpn` on a machine that boots a real systemd, with a stock WireGuard peer beside it: the
 * helper's work under its sandbox, restarts and an upgrade under traffic, a reboot with an exit, and uninstalling.
 * Needs what install.ts needs, and wireguard-tools and wireguard-go on the host, which lends them.
 */
import assert from 'node:assert/strict'
import { appendFileSync, chmodSync, copyFileSync, mkdtempDisposableSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { AGENT_PORTS, ALLOW_FILE, NET_SOCKET } from '../../agent/system/helpers/vpn/names.ts'
import type { Wanted } from '../../agent/system/helpers/vpn/wanted.ts'
import { copyProgram, runningProgram } from '../../agent/system/install/program.ts'
import { Root } from '../../agent/system/install/root.ts'
import { bundle } from '../../nix/build.ts'
import { CIRCUIT_PORTS, IPV4_RANGE, ipv4Of, VPN_PORT } from '../../protocols/vpn/addresses.ts'
import { makeHosts } from '../lab/three-hosts.ts'
import { Machine } from '../machines/machine.ts'
import { machineRoot } from '../machines/root.ts'
import { until } from '../support/agents.ts'

const LENT = ['wg', 'wireguard-go']
const NODE = 'a'.repeat(64)
const [OWN, PEER] = [ipv4Of(Buffer.from(NODE, 'hex')), '240.0.0.2']
const CONFIG = '/etc/undernet/agent.toml'
const NETWORK_STATE =
  'ip -br link; ip rule; ip -6 rule; ip route show table all; nft list ruleset; cat /proc/sys/net/ipv4/conf/*/forwarding'
const CAP_NET_ADMIN = '0000000000001000'
const print = (line: string) => process.stdout.write(`${line}\n`)
const brought = (name: string) => `/mnt/${name}/bin/node /mnt/${name}/dist/main.js`

/** Stands in for Ubuntu's AppArmor profile, which lets wg read files only in the directory that its package creates. */
const CONFINE_WG = `mkdir -m 700 /etc/wireguard; cd /usr/local/bin; mv wg wg-free
  printf '%s\\n' '#!/bin/sh' 'case "$1 $3" in "syncconf /etc/wireguard/"*) ;; syncconf*) exit 1 ;; esac' 'exec wg-free "$@"' | install /dev/stdin wg`

/** A stock peer in a namespace inside the machine, which it reaches at 10.9.0.2. */
const MAKE_PEER = `umask 077; cd /root; wg genkey >own; wg genkey >peer
  ip netns add peer; ip link add wire type veth peer name wire netns peer
  ip address add 10.9.0.1/24 dev wire; ip link set wire up
  ip -n peer address add 10.9.0.2/24 dev wire; ip -n peer link set wire up
  ip netns exec peer wireguard-go stock >/dev/null 2>&1
  wg set stock private-key peer listen-port ${VPN_PORT} peer $(wg pubkey <own) allowed-ips ${OWN}
  ip -n peer address add ${PEER} dev stock; ip -n peer link set stock up; ip -n peer route add ${IPV4_RANGE} dev stock
  cat own; wg pubkey <peer`

async function soak(machine: Machine): Promise<void> {
  const shell = (script: string) => machine.does('bash', '-eo', 'pipefail', '-c', script)
  const curl = (path: string, body: unknown) =>
    `curl -sS --fail-with-body --unix-socket ${NET_SOCKET} http://helper/${path} -d '${JSON.stringify(body)}'`
  const ask = (path: string, body: unknown) => shell(`runuser -u undernet -- ${curl(path, body)}`)
  const helperPid = () => shell('systemctl show -P MainPID undernet-net')
  // A link-local address gets its route once the kernel has found no duplicate.
  await until(async () => (await shell('ip -6 address show tentative')) === '', { what: 'the addresses settle' })
  const before = await shell(NETWORK_STATE)

  await assert.rejects(shell(`${brought('old')} install --vpn`), /apt install .*wireguard-tools/)
  await shell(`cd /mnt; cp ${LENT.join(' ')} /usr/local/bin; ${CONFINE_WG}`)
  print(await shell(`${brought('old')} install --vpn --no-dns`))
  assert.match(await shell('agent install --vpn'), /Nothing to change/)
  assert.equal(await shell(NETWORK_STATE), before)
  await assert.rejects(shell(`runuser -u nobody -- ${curl('status', null)}`), /connect/)
  await assert.rejects(shell(`runuser -u undernet -- touch ${ALLOW_FILE}`), /Permission denied/)
  assert.doesNotMatch(await shell(`stat -c %U /proc/${await helperPid()}`), /^(root|undernet)$/)
  assert.equal(await shell(`awk '/^Cap/ { print $2 }' /proc/${await helperPid()}/status | uniq`), CAP_NET_ADMIN)
  print(await shell('systemd-analyze security --no-pager undernet-net.service | tail -1'))
  await useFromAgentSandbox(machine)
  await hideOnlyNixDaemon(shell)

  // This script now speaks for the agent, which would clear the helper at each start.
  await shell(`sed -i '1i vpn_helper = "off"' ${CONFIG}; systemctl restart undernet`)
  const [privateKey = '', key = ''] = (await shell(MAKE_PEER)).split('\n')
  const wanted: Wanted = {
    privateKey,
    node: NODE,
    networks: [NODE],
    input: [],
    output: [{ to: [PEER], ports: { ping: true, tcp: [], udp: [] } }],
    reached: [],
    forward: [],
    denied: [],
    guests: [],
    holes: [],
    circuits: [],
    peers: [{ key, addresses: [PEER], routes: ['exit'], untilMs: Number.MAX_SAFE_INTEGER }],
    probePort: AGENT_PORTS.first,
    uses: ['exit'],
    offers: [{ to: '10.78.0.0/24' }],
  }
  await shell(`printf 'use exit\\noffer 10.78.0.0/24\\n' | tee -a ${ALLOW_FILE}`)
  await ask('want', wanted)
  await ask('endpoints', [{ key, place: { address: '10.9.0.2', port: VPN_PORT } }])
  assert.equal(await shell('cat /proc/sys/net/ipv4/conf/eth0/forwarding'), '1')

  await shell(`busybox ping -c 1 ${PEER}; systemd-run -u ping -p KillSignal=INT busybox ping -q -i 0.05 ${PEER}`)
  const upgrade = `${brought('new')} install`
  for (const command of ['systemctl restart undernet undernet-net', 'kill -9 $pid', upgrade]) {
    const pid = await helperPid()
    await shell(`pid=${pid}; ${command}`)
    await until(async () => ![pid, '0'].includes(await helperPid()), { what: 'a new helper', ms: 30_000, everyMs: 200 })
    assert.match(await ask('want', wanted), /"address":"10.9.0.2"/)
  }
  const pings = await shell('systemctl stop ping; journalctl --sync; journalctl -u ping -o cat | grep transmitted')
  print(`Two restarts and an upgrade: ${pings}`)
  const [sent = 0, received = 0] = pings.match(/\d+/g)?.map(Number) ?? []
  assert.ok(sent - received <= 1, 'only the last ping may be unanswered')
  assert.equal(await shell('pgrep -cx nft'), '1', 'one monitor watches for flushed rules')
  await shell('ip -n peer link del stock; ip link del wire; ip netns del peer')

  // The machine's network namespace outlives it, so it is emptied as a reboot would empty it.
  await shell(`systemctl disable undernet; systemctl stop undernet.socket undernet undernet-net.socket
    cp /var/lib/undernet-net/wanted.json /root; systemctl start undernet-net-clear; cp /root/wanted.json /var/lib/undernet-net
    chown --reference=/var/lib/undernet-net/ /var/lib/undernet-net/wanted.json
    printf '[Unit]\\nAfter=network-pre.target\\n[Service]\\nStandardOutput=file:/root/first\\nExecStart=ip route get 192.0.2.1\\n' >/etc/systemd/system/first.service
    systemctl add-wants multi-user.target first.service`)
  assert.equal(await shell(NETWORK_STATE), before)
  await machine.powerOff()
  await machine.boot()
  assert.match(await shell('cat /root/first'), /dev undernet0/)
  assert.doesNotMatch(await shell('journalctl -b'), /ordering cycle/)
  print(await shell('systemd-analyze blame | grep undernet-net'))

  await shell(`sed -i 1d ${CONFIG}`)
  print(await shell('agent install >/dev/null; agent uninstall --vpn 2>&1'))
  assert.equal(await shell(NETWORK_STATE), before)
  assert.equal(await shell('pgrep -a wireguard-go || true'), '')
  await shell('agent install --vpn')
  assert.match(await shell(`cat ${ALLOW_FILE}`), /^use exit$/m)

  print(await shell('agent network create home >/dev/null; agent vpn up; agent vpn down'))
  assert.equal(await shell(NETWORK_STATE), before)
  await shell('agent vpn up')
  const device = await shell('ip -o link show undernet0')
  await shell('systemctl restart undernet; agent vpn status')
  assert.equal(await shell('ip -o link show undernet0'), device)
  await machine.powerOff()
  await machine.boot()
  assert.match(await shell('agent vpn status 2>&1'), /^home: this machine is fd/)
  await shell('agent uninstall --vpn; agent install --vpn')
  const hasDevice = async () => (await machine.run('ip', 'link', 'show', 'undernet0')).code === 0
  await until(hasDevice, { what: 'the agent brings the VPN back', ms: 60_000, everyMs: 500 })
  await shell('agent uninstall --purge --yes')
  assert.equal(await shell(NETWORK_STATE), before)
  const left =
    'find /var/lib /run /etc -maxdepth 4 -name "*undernet-net*" -o -name "*undernet.net*" -o -name vpn.allow -o -path "/run/*wireguard"'
  assert.equal(await shell(left), '')
}

/** The sandboxes hide root's nix-daemon, but not the target of a link by the owner of a single-user Nix. */
async function hideOnlyNixDaemon(shell: (script: string) => Promise<string>): Promise<void> {
  const daemon = '/nix/var/nix/daemon-socket'
  const unitsThatSee = (path: string) =>
    shell(`for unit in undernet-net undernet; do
      systemctl restart $unit; [ ! -s /proc/$(systemctl show -P MainPID $unit)/root${path} ] || echo $unit; done`)
  await shell(`mkdir -p ${daemon}; echo x >${daemon}/socket`)
  assert.equal(await unitsThatSee(`${daemon}/socket`), '')
  await shell('mv /nix/var /srv/nix-var; ln -s /srv/nix-var /nix/var')
  assert.equal(await unitsThatSee('/srv/nix-var/nix/daemon-socket/socket'), '')
  await shell('rm /nix/var; mv /srv/nix-var /nix/var; mkdir "/srv/my disk"; mount --bind /nix "/srv/my disk"')
  const alias = '"/srv/my disk/var/nix/daemon-socket/socket"'
  assert.match(await unitsThatSee(alias), /^undernet$/m)
  await shell('agent install --nix')
  assert.doesNotMatch(await unitsThatSee(alias), /^undernet$/m)
  await shell(`agent uninstall --nix; umount "/srv/my disk"; rm -r ${daemon}`)
  for (const open of ['chown -R nobody /nix', 'chmod o+w /nix/var/nix']) {
    await shell(`${open}; runuser -u nobody -- ln -s ${ALLOW_FILE} ${daemon}`)
    assert.equal(await unitsThatSee(ALLOW_FILE), 'undernet-net\nundernet')
    await shell(`rm ${daemon}; chown -R root /nix; chmod o-w /nix/var/nix`)
  }
}

/** Runs a probe as part of the agent's own unit. */
async function useFromAgentSandbox(machine: Machine): Promise<void> {
  const probe = `import socket
for port in ${AGENT_PORTS.last}, ${CIRCUIT_PORTS.first}, ${CIRCUIT_PORTS.last}: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM).bind(('::', port))
socket.socket(socket.AF_UNIX).connect('${NET_SOCKET}')`
  writeFileSync(machine.path('/opt/probe.py'), probe)
  const directory = '/run/systemd/system/undernet.service.d'
  const script = `mkdir -p ${directory}; printf '[Service]\\nExecStartPre=python3 /opt/probe.py\\n' >${directory}/probe.conf
    systemctl daemon-reload; systemctl restart undernet; rm -r ${directory}; systemctl daemon-reload`
  await machine.does('sh', '-ec', script)
}

{
  using shared = mkdtempDisposableSync(join(tmpdir(), 'undernet-install-'))
  using built = mkdtempDisposableSync(join(import.meta.dirname, '../../node_modules/.undernet-'))
  await bundle(built.path)
  for (const name of ['old', 'new']) {
    appendFileSync(join(built.path, 'main.js'), `// ${name}\n`)
    copyProgram(runningProgram(join(built.path, 'main.js')), new Root(shared.path), `/${name}`)
  }
  for (const name of LENT) copyFileSync(`/usr/bin/${name}`, join(shared.path, name))
  chmodSync(shared.path, 0o755)
  using hosts = makeHosts(1)
  const root = await machineRoot(print, process.argv[3] === '13' ? 13 : 12)
  await using machine = await Machine.start({
    name: 'vpn',
    root,
    namespace: hosts.namespace(0),
    shared: shared.path,
    // For its writable /proc/sys/net, and /dev/net/tun.
    runsContainers: true,
  })
  await soak(machine).catch(async (error) => {
    print((await machine.run('journalctl', '-n', '30', '-u', 'undernet*', '--no-pager')).stdout)
    throw error
  })
}
print('ok')
process.exit()
