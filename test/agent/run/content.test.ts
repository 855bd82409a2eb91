/** What keeps an app from content that is not meant for it, and from machines that cannot run it. */
import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import type { Socket } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { AgentError } from '../../../agent/error.ts'
import { architectureOf } from '../../../agent/nix/architecture.ts'
import { Passes } from '../../../agent/oci/passes.ts'
import type { RepositoryName } from '../../../agent/oci/repositories.ts'
import { NetworkContent } from '../../../agent/run/network-content.ts'
import { fileCid } from '../../../protocols/artifact/artifact.ts'

it('uses a local blob only in a network that has it', async () => {
  const digest = 'a'.repeat(64)
  const deps = {
    content: {
      blobs: { pin() {}, unpin() {} },
      holdings: { networksOf: () => ['work'], open: async () => ({}) },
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
