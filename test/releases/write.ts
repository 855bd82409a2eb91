/**
 * `node test/releases/write.ts VERSION`: saves what a release stores, for releases.test.ts. It takes the release from
 * git, installs its own Node and packages, and uses it through its commands. Needs root, Nix, skopeo, Podman and btrfs.
 */
import { execFileSync } from 'node:child_process'
import { existsSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { startHelper } from '../agent/features/volumes/helper.ts'
import { RealAgent, until } from '../support/agents.ts'
import { copy, imageAt } from '../support/images.ts'
import { TestPodman } from '../support/podman.ts'
import {
  ALBUM,
  type Facts,
  fileOf,
  LETTER,
  listenAddressOf,
  type Machine,
  PAGES,
  PASSPHRASE,
  RELEASES,
  type Release,
  TRUSTED_KEY,
} from './releases.ts'

const POLICY = `
[[grants]]
from = "*"
to = "*"
allow = ["content:fetch", "content:publish", "image:pull *", "image:push *", "service:offer *"]
[[grants]]
from = "label:role=laptop"
to = "*"
allow = ["service:connect shed"]
`
const WAIT_MS_MAX = 30_000
const IN_GROVE = ['--network', 'grove']

const release = releaseNamed(process.argv[2])
await using stack = new AsyncDisposableStack()
const scratch = mkdtempSync(join(tmpdir(), 'undernet-release-'))
stack.defer(() => rmSync(scratch, { recursive: true }))
const installed = install()
const helper = release.hasApps ? stack.use(await startHelper({ installed })) : undefined
const podman = release.hasApps ? stack.use(await TestPodman.start()) : undefined
const oak = await start('oak', helper && podman ? [...podman.flags, '--volume-helper', helper.socket] : undefined)
const [elm, ivy] = [await start('elm'), await start('ivy')]
mkdirSync(fileOf(release, ''))

await makeNetwork()
const content = await shareContent()
const app = release.hasApps ? await runApps() : undefined
await exportSecrets()
const facts: Facts = {
  writtenMs: Date.now(),
  networkId: (await oak.json<{ id: string }>('network', 'show', 'grove')).id,
  peerIds: { oak: await peerIdOf(oak), elm: await peerIdOf(elm), ivy: await peerIdOf(ivy) },
  ...content,
  ...(app && { app }),
}
writeFileSync(fileOf(release, 'facts.json'), `${JSON.stringify(facts, undefined, 2)}\n`)
for (const agent of [oak, elm]) {
  await agent.end()
  pack(agent.name, agent.state)
}
if (helper && podman) {
  await podman.powerOff()
  // Unmounts the image.
  await helper.restart({ reboot: true })
  pack('images', helper.imageDirectory)
}

async function makeNetwork(): Promise<void> {
  await command(oak, 'network', 'create', 'grove')
  await command(oak, 'policy', 'set', file('policy.toml', POLICY), '--yes')
  if (release.hasApps)
    for (const verb of ['content:sign', 'run:*', 'run:privileged *', 'volume:use *'])
      await command(oak, 'allow', 'everyone', verb)
  for (const agent of [elm, ivy])
    await command(agent, 'join', '--file', file('token', await command(oak, 'invite', '--name', agent.name)))
  await retried(oak, 'member', 'label', 'elm', 'role=laptop')
  await retried(oak, 'network', 'delegate', 'grove', 'elm')
  await retried(oak, 'member', 'revoke', 'ivy', '--yes')
  await command(oak, 'service', 'add', 'shed', '32109')
  await command(oak, 'trust', 'add', TRUSTED_KEY)
}

/** oak publishes a file, a folder, a store path and an image. elm pins the first three. */
async function shareContent(): Promise<Pick<Facts, 'cids' | 'storePath' | 'narHash' | 'imageDigest'>> {
  const { http } = await oak.status()
  await command(oak, 'publish', file('letter', LETTER), ...IN_GROVE)
  for (const [path, text] of Object.entries(ALBUM)) file(`album/${path}`, text)
  await command(oak, 'publish', join(scratch, 'album'), ...IN_GROVE)

  // In a store of its own, so that the agent keeps the only copy.
  const store = join(scratch, 'store')
  const storePath = program('nix-store', '--store', store, '--add', file('tool', 'a store path\n'))
  const narHash = program('nix-store', '--store', store, '--query', '--hash', storePath)
  const nix = ['--extra-experimental-features', 'nix-command']
  program('nix', ...nix, 'copy', '--from', store, '--to', `${http}/nix/in/grove`, storePath)

  file('layer/about.txt', 'an image\n')
  program('tar', '--create', '--file', join(scratch, 'layer.tar'), '--directory', join(scratch, 'layer'), '.')
  await copy(`tarball:${join(scratch, 'layer.tar')}`, imageAt(http ?? '', 'grove/team/app:1'))
  const manifest = await fetch(`${http}/v2/grove/team/app/manifests/1`)

  const cids: Facts['cids'] = {}
  const listed = async () => {
    const { artifacts } = await elm.client.get<{ artifacts: { name: string; cid: string }[] }>('search')
    return artifacts.length === 3 && artifacts
  }
  for (const { name, cid } of await until(listed, { what: 'elm lists three artifacts', ms: WAIT_MS_MAX })) {
    await command(elm, 'pin', name, ...IN_GROVE)
    cids[name] = cid
  }
  return { cids, storePath, narHash, imageDigest: manifest.headers.get('docker-content-digest') ?? '' }
}

/** Returns the CID of `web`, which serves the volume `site`. The image has no programs, which keeps it small. */
async function runApps(): Promise<string | undefined> {
  await command(oak, 'volume', 'create', 'site', '--size', '256MiB', '--copies', '0')
  const run = ['run', '--image', 'team/app:1', '--node', 'oak', '-v', '/bin/busybox:/busybox:ro']
  const server = ['--', '/busybox', 'sh', '-c', 'trap exit TERM; /busybox httpd -f -p 8080 -h /www & wait']
  await command(oak, ...run, '--name', 'web', '--offer', '8080', '-e', 'SEASON=autumn', '-v', 'site:/www', ...server)
  const write = (text: string) =>
    command(oak, 'exec', 'web', '--', '/busybox', 'sh', '-c', `echo ${text} >/www/index.html`)
  await write(PAGES.first)
  await command(oak, 'volume', 'snapshot', 'site', 'first')
  await write(PAGES.latest)
  await command(oak, ...run, '--name', 'idle', '--restart', 'always', '--offer', '8080', '-v', 'spare:/www', ...server)
  await command(oak, 'stop', 'idle')
  const { instances } = await oak.json<{ instances: { name: string; app: string }[] }>('ps')
  return instances.find(({ name }) => name === 'web')?.app
}

async function exportSecrets(): Promise<void> {
  writeFileSync(fileOf(release, 'token'), `${await command(oak, 'invite', '--name', 'ash', '--label', 'zone=north')}\n`)
  const passphrase = ['--passphrase-file', file('passphrase', PASSPHRASE)]
  await command(oak, 'network', 'export-root', 'grove', '--to', fileOf(release, 'root.age'), ...passphrase)
  await command(oak, 'backup', fileOf(release, 'backup.age'), ...passphrase)
}

function releaseNamed(name: string | undefined): Release {
  const found = RELEASES.find(({ version }) => version === name)
  if (found === undefined) throw new Error('name a version that releases.ts lists')
  if (existsSync(fileOf(found, ''))) throw new Error(`${name} is saved already`)
  return found
}

/** Returns the path of the release's `agent`. */
function install(): string {
  const [tree, archive] = [join(scratch, 'tree'), join(scratch, 'tree.tar')]
  mkdirSync(tree)
  program('git', '-C', join(import.meta.dirname, '../..'), 'archive', '--output', archive, release.commit)
  program('tar', '--extract', '--file', archive, '--directory', tree)
  execFileSync('npm', ['ci', '--omit=dev', '--no-audit'], { cwd: tree, stdio: 'inherit' })
  const path = join(scratch, 'agent')
  writeFileSync(path, `#!/bin/sh\nexec ${tree}/node_modules/.bin/node ${tree}/agent/main.ts "$@"\n`, { mode: 0o755 })
  return path
}

async function start(name: Machine, flags = release.hasApps ? ['--podman', 'off', '--volume-helper', 'off'] : []) {
  const options = { name, installed, listen: listenAddressOf(name), flags: ['--no-open', ...flags] }
  return stack.use(await RealAgent.start(options))
}

async function command(agent: RealAgent, ...args: string[]): Promise<string> {
  const { code, stdout, stderr } = await agent.run(...args)
  if (code !== 0) throw new Error(`agent ${args.join(' ')} on ${agent.name}: ${stderr}`)
  return stdout.trim()
}

/** For a command that fails until a record has arrived. */
function retried(agent: RealAgent, ...args: string[]): Promise<string> {
  let failure = ''
  const attempt = () =>
    command(agent, ...args).catch((error: Error) => {
      failure = error.message
      return undefined
    })
  return until(attempt, { what: () => failure, ms: WAIT_MS_MAX })
}

async function peerIdOf(agent: RealAgent): Promise<string> {
  return (await agent.status()).peerId
}

function program(name: string, ...args: string[]): string {
  return execFileSync(name, args, { encoding: 'utf8' }).trim()
}

function file(name: string, text: string): string {
  const path = join(scratch, name)
  mkdirSync(dirname(path), { recursive: true })
  writeFileSync(path, text, { mode: 0o600 })
  return path
}

function pack(name: string, directory: string): void {
  const flags = ['--create', '--gzip', '--sparse', '--hole-detection=raw']
  program('tar', ...flags, '--file', fileOf(release, `${name}.tar.gz`), '--directory', directory, '.')
}
