/**
 * `npm run soak -- sandboxes`: the manual's torrent client, chat and notebook, each started by its line on one member and used from another.
 *
 * Their images need the Internet, so one stands in for all three: Debian with transmission-daemon, ngircd, Jupyter and PyTorch, made once and kept
 * in /var/cache. Only `--image` and the command differ from the manual. Needs root and Debian's mirror.
 */
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, readFileSync } from 'node:fs'
import { connect } from 'node:net'
import { WebSocket } from 'ws'
import type { ForwardEvent } from '../../agent/features/services/schemas.ts'
import { allSee, invite, joinWith, Lab, says } from '../cluster/members.ts'
import { machineRoot } from '../machines/root.ts'
import { freePort, type RealAgent, until } from '../support/agents.ts'
import { imageAt } from '../support/images.ts'
import { TestPodman } from '../support/podman.ts'

const LAYER = '/var/cache/undernet-machines/sandboxes.tar'
const MAKE = `set -eu
  work=$(mktemp -d /var/cache/undernet-machines/sandboxes.XXXX); mkdir $work/{upper,work,root}
  trap 'umount $work/root; rm -rf --one-file-system $work' EXIT
  mount -t overlay overlay -o lowerdir=$1,upperdir=$work/upper,workdir=$work/work $work/root
  cp --remove-destination /etc/resolv.conf /etc/hosts $work/root/etc
  chroot $work/root sh -ec 'export DEBIAN_FRONTEND=noninteractive; apt-get update
    apt-get install -y --no-install-recommends transmission-daemon ngircd jupyter-notebook python3-torch; apt-get clean'
  tar -C $work/root --exclude=./dev/* --exclude=./usr/share/doc --exclude=./var/lib/apt -cf $2.making . && mv $2.making $2`
const SOON = { ms: 120_000, everyMs: 200 }

/** Each starts the stand-in as the real image starts, and then uses it through a forwarded port. */
const SANDBOXES: Record<string, { command: string; use: (port: number) => Promise<string> }> = {
  torrents: { command: 'transmission-daemon -f -g /config -w /downloads -P 51413 -a "*.*.*.*"', use: askTransmission },
  chat: { command: 'ngircd -n', use: chat },
  notebook: { command: 'jupyter-notebook --ip 0.0.0.0 --allow-root --notebook-dir /home/jovyan/work', use: compute },
}

const stack = new AsyncDisposableStack()
const over = stack.adopt(new AbortController(), (controller) => controller.abort())
let laptop: RealAgent
try {
  if (!existsSync(LAYER))
    execFileSync('unshare', ['--mount', 'bash', '-c', MAKE, 'bash', await machineRoot(console.log), LAYER], {
      stdio: 'inherit',
    })
  const engine = stack.use(await TestPodman.start())
  const lab = stack.use(await Lab.open())
  laptop = await lab.start({ name: 'laptop', flags: ['--no-open', '--podman', 'off'] })
  const nas = await lab.start({
    name: 'nas',
    bootstrap: [await laptop.address()],
    flags: ['--no-open', ...engine.flags],
  })
  await laptop.json('network', 'create', 'home', '--as', 'laptop')
  await joinWith(nas, await invite(laptop), '--as', 'nas')
  await allSee([laptop, nas], ['laptop', 'nas'])
  const target = imageAt((await laptop.status()).http ?? '', 'home/sandboxes:1')
  execFileSync('skopeo', [
    '--insecure-policy',
    'copy',
    '-q',
    '--preserve-digests',
    '--dest-tls-verify=false',
    `tarball:${LAYER}`,
    target,
  ])
  const guide = readFileSync('docs/guides/apps.md', 'utf8').replaceAll(/\\\n +/g, '')
  for (const [name, { command, use }] of Object.entries(SANDBOXES)) {
    const [line = ''] = new RegExp(`^agent run --name ${name} .*`, 'm').exec(guide) ?? []
    const typed = `${line.replace(/--image \S+/, '--image sandboxes:1')} -- ${command}`
    const env = { ...process.env, ...lab.env, UNDERNET_SOCKET: laptop.socket }
    execFileSync('bash', ['-c', `agent() { ${lab.command.join(' ')} "$@"; }; ${typed}`], { env, stdio: 'inherit' })
    const port = await freePort()
    const events = laptop.client.events<ForwardEvent>('forward', { name, port }, over.signal)
    await events.next()
    Array.fromAsync(events).catch(() => undefined)
    console.log(`ok  ${name}: ${await use(port)}`)
  }
} finally {
  await stack.disposeAsync()
}
process.exit(0)

async function askTransmission(port: number): Promise<string> {
  const url = `http://127.0.0.1:${port}/transmission/rpc`
  const header = 'x-transmission-session-id'
  const headers = { [header]: (await fetch(url)).headers.get(header) ?? '' }
  const reply = await fetch(url, { method: 'POST', headers, body: '{"method":"session-get"}' })
  const { arguments: session } = (await reply.json()) as { arguments: { version: string; 'peer-port': number } }
  const peer = connect(session['peer-port'], '127.0.0.1')
  await once(peer, 'connect')
  peer.destroy()
  return `Transmission ${session.version} answers, and port ${session['peer-port']} is open to its peers`
}

async function chat(port: number): Promise<string> {
  const enter = async (nick: string) => {
    const socket = connect(port, '127.0.0.1')
    let heard = ''
    socket.on('error', () => undefined).on('data', (bytes: Buffer) => (heard += bytes))
    const hears = (text: string) => until(() => heard.includes(text), { what: () => `${text} in ${heard}`, ...SOON })
    socket.write(`NICK ${nick}\r\nUSER ${nick} 0 * :${nick}\r\n`)
    await hears(` 001 ${nick} `)
    return { socket, hears }
  }
  const [alice, bob] = [await enter('alice'), await enter('bob')]
  alice.socket.write('PRIVMSG bob :dinner is ready\r\n')
  await bob.hears('dinner is ready')
  return 'bob hears alice'
}

async function compute(port: number): Promise<string> {
  const [query] = /\?token=\w+/.exec((await laptop.run('logs', 'notebook')).stderr) ?? []
  assert.ok(query, await says(laptop, 'ps'))
  const kernels = `127.0.0.1:${port}/api/kernels`
  const { id } = (await (await fetch(`http://${kernels}${query}`, { method: 'POST' })).json()) as { id: string }
  const socket = new WebSocket(`ws://${kernels}/${id}/channels${query}`)
  let heard = ''
  socket.on('error', () => undefined).on('message', (bytes: Buffer) => (heard += bytes))
  await once(socket, 'open')
  const code = 'import torch; print("sum", torch.arange(5).sum().item(), "cuda", torch.cuda.is_available())'
  const header = { msg_id: '1', msg_type: 'execute_request', session: '1', username: '', version: '5.3' }
  socket.send(
    JSON.stringify({ header, parent_header: {}, metadata: {}, content: { code, silent: false }, channel: 'shell' }),
  )
  const [result] = await until(() => /sum 10 cuda \w+/.exec(heard), {
    what: () => `PyTorch answers: ${heard}`,
    ...SOON,
  })
  return `a kernel with PyTorch prints "${result}"`
}
