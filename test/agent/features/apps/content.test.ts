/** What keeps an app from content that is not meant for it, and from machines that cannot run it. */
import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import type { Socket } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { AppClosures } from '../../../../agent/features/apps/closures.ts'
import { isEntering } from '../../../../agent/features/apps/host/rights.ts'
import { expectNoTriggers, expectPlain, partsOf } from '../../../../agent/features/apps/image-checks.ts'
import { NetworkContent } from '../../../../agent/features/apps/network-content.ts'
import { architectureOf } from '../../../../agent/features/nix/architecture.ts'
import { OCI_INDEX, OCI_MANIFEST } from '../../../../agent/features/oci/manifests.ts'
import type { RepositoryName } from '../../../../agent/features/oci/repositories/repositories.ts'
import { Passes } from '../../../../agent/features/oci/serve/passes.ts'
import { encodeManifest, fileCid, manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { type App, outlineOf } from '../../../../protocols/run/app.ts'

it('uses a local blob only in a network that has it', async () => {
  const digest = 'a'.repeat(64)
  const deps = {
    content: {
      blobs: { pin() {}, unpin() {} },
      isFileIn: (_: string, network: string) => network === 'work',
      holdings: { open: async () => ({ sizeBytes: 1 }) },
      fetcher: {
        async fetch(_: string, { evenIfHere }: { evenIfHere?: boolean }) {
          if (evenIfHere) throw new AgentError('not-found', 'no peer has it')
        },
      },
    },
    catalog: { artifacts: { of() {} }, sources: () => [] },
    networks: { withNames: (text: string) => text },
  }
  const fetchIn = (id: string) =>
    new NetworkContent({ id } as never, deps as never)
      .hold()
      .fetch({ digest }, { cid: fileCid(digest), what: 'hello' }, new AbortController().signal)
  await fetchIn('work')
  await expect(fetchIn('home')).rejects.toThrow('cannot fetch hello: no peer has it')
})

it('finds a store path although another member lists it in many untrusted closures that sort first', async () => {
  const path = `/nix/store/${'0'.repeat(32)}-hello`
  const paths = [{ path, nar: new Uint8Array(32), sizeBytes: 1, references: [] }]
  const manifest = encodeManifest({ v: 1, type: 'closure', root: 0, paths })
  const honest = { peerId: 'honest', body: { cid: manifestCid(manifest), root: `${path}-user` } }
  const decoys = Array.from({ length: 20 }, (_, nth) => ({
    peerId: 'hostile',
    body: { cid: manifestCid(Uint8Array.of(nth)), root: path },
  }))
  const source = { sizeBytes: manifest.byteLength, read: () => [manifest] }
  const content = {
    network: {},
    artifacts: { candidates: () => [...decoys, honest] },
    hold: () => ({ fetch() {}, open: () => source, [Symbol.dispose]() {} }),
  }
  const vouch = async ({ body }: { body: unknown }) => {
    if (body !== honest.body) throw new AgentError('not-allowed', 'untrusted')
    return []
  }
  const pinned = await new AppClosures(content as never, { vouch }).pin(path, new AbortController().signal)
  expect(pinned).toEqual({ path, closure: honest.body.cid.toString() })
})

it('refuses metadata that Podman acts on, and accepts that of real images', () => {
  const Annotations = { 'org.opencontainers.image.url': '', 'com.docker.official-images.bashbrew.arch': '' }
  expectPlain('a', {
    Annotations,
    Config: { Env: ['A='], Labels: { 'io.containers.capabilities': '', 'io.k8s.a': '' } },
  })
  for (const key of ['run.oci.seccomp_bpf_data', 'org.systemd.property.A', 'io.podman.a', 'module.wasm.image/variant'])
    expect(() => expectPlain('a', { Annotations: { [key]: '' } })).toThrow(key)
  for (const key of ['undernet.gateway', 'PODMAN_SYSTEMD_UNIT', 'io.containers.seccomp.profile'])
    expect(() => expectPlain('a', { Config: { Labels: { [key]: '' } } })).toThrow(key)
  for (const entry of ['*', 'HOME']) expect(() => expectPlain('a', { Config: { Env: [entry] } })).toThrow('no value')
})

it('finds ONBUILD wherever Go would', () => {
  const check = (text: string) => () => expectNoTriggers('a', Buffer.from(text))
  expect(check('{"config":{"OnBuild":null,"Cmd":["\\"OnBuild\\":[1]"]},"a":{"OnBuild":[ ]}}')).not.toThrow()
  for (const key of ['ONBUİLD', 'onbuıld']) expect(check(`{"config":{"${key}":["RUN a"]}}`)).toThrow('ONBUILD')
  expect(check('{"config":{"onbuil\\u0064" : ["RUN a"]},"config":{}}')).toThrow('ONBUILD')
})

it('finds every layer that Podman could use, or refuses the manifest', () => {
  const part = (digit: string, more = {}) => ({ digest: `sha256:${digit.repeat(64)}`, size: 1, ...more })
  const read = (mediaType: string, fields: object) =>
    partsOf('a', { bytes: Buffer.from(JSON.stringify({ schemaVersion: 2, ...fields })), mediaType }, 'amd64')
  const image = { config: part('0'), layers: [part('1')] }
  expect(read(OCI_MANIFEST, image).blobs).toEqual([part('0').digest, part('1').digest])
  expect(() => read(OCI_MANIFEST, { ...image, layers: [part('1', { urls: ['http://a'] })] })).toThrow('foreign')
  expect(() => read(OCI_MANIFEST, { ...image, Layerſ: [part('2')] })).toThrow('ambiguous')
  const on = (os: string, architecture: string) => ({ platform: { os, architecture } })
  const others = [part('3', on('windows', 'amd64')), part('4', on('linux', 'arm64'))]
  const manifests = [part('1', on('linux', 'amd64')), part('2', { mediaType: 'a/b' }), ...others]
  expect(read(OCI_INDEX, { manifests }).manifests).toEqual([part('1').digest, part('2').digest])
})

it('needs an app’s grants to enter it or to read the log of one’s own, but not to stop it', () => {
  const enters = (op: string) => [true, false].map((isOwnApp) => isEntering({ op } as never, isOwnApp))
  for (const op of ['run', 'rollback', 'start', 'exec', 'app']) expect(enters(op)).toEqual([true, true])
  expect(enters('logs')).toEqual([true, false])
  for (const op of ['stop', 'remove']) expect(enters(op)).toEqual([false, false])
})

it('tells candidates nothing that may be secret', () => {
  const open = { image: { repository: 'a' }, privileged: true } as const
  const app: App = { v: 1, type: 'app', ...open, labels: { auth: 'hash' }, variables: { A: 'b' }, user: 'me' }
  expect(outlineOf(app)).toEqual(open)
})

it('lets a pass write only if it was issued for that, and nothing once it is disposed', () => {
  const passes = new Passes()
  const name = { space: 'home', path: 'app', text: 'home/app' } as RepositoryName
  const [reading, writing] = [passes.issue(name), passes.issue(name, { mayWrite: true })]
  const may = ({ path }: { path: string }) =>
    [true, false].map((isRead) => passes.redeem(path, {} as Socket, isRead)?.path)
  expect([may(reading), may(writing)]).toEqual([
    ['app', undefined],
    ['app', 'app'],
  ])
  writing[Symbol.dispose]()
  expect(may(writing)).toEqual([undefined, undefined])
})

it('reads the architecture of a closure from its first program', async () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-closure-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  const [scripts, programs] = [join(directory, 'scripts'), join(directory, 'programs')]
  for (const path of [scripts, programs]) mkdirSync(join(path, 'bin'), { recursive: true })
  writeFileSync(join(scripts, 'bin/hello'), '#!/bin/sh')
  symlinkSync('/dev/stdin', join(scripts, 'bin/input'))
  writeFileSync(join(programs, 'bin/sh'), Buffer.from(`\x7fELF\x02\x01${'\0'.repeat(12)}\xb7\0`, 'latin1'))
  expect(await architectureOf([scripts, directory])).toBeUndefined()
  expect(await architectureOf([scripts, programs])).toBe('arm64')
})

it('checks an image’s keys in linear time, whatever marks or unclosed strings it has', () => {
  const before = process.threadCpuUsage()
  expectNoTriggers('x', Buffer.from(JSON.stringify({ [`a${'\u0301'.repeat(50_000)}${'\u0323'.repeat(50_000)}`]: [1] })))
  expectNoTriggers('x', Buffer.from(`"${'\\"'.repeat(40_000)}`))
  expect(process.threadCpuUsage(before).user).toBeLessThan(1_000_000)
})
