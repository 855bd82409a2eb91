/** `agent network`: making, leaving, delegating; the root key on its way out and back. */
import { existsSync, mkdtempSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { openRoot, sealRoot } from '../../../../agent/engine/credentials/keys/sealed-root.ts'
import type { AgentApi } from '../../tools/api/fake-agent.ts'
import { artifact, notFound, serve } from '../../tools/api/fake-agent.ts'
import { type FakeMembership, fakeMembership, home } from '../../tools/api/fake-membership.ts'
import { plain, run } from '../../tools/cli/capture.ts'
import { ask } from './ask-membership.ts'

let directory: string
beforeEach(() => {
  directory = mkdtempSync(join(tmpdir(), 'undernet-membership-cli-'))
})
afterEach(() => rmSync(directory, { recursive: true, force: true }))

function fileOf(name: string, text: string): string {
  const path = join(directory, name)
  writeFileSync(path, text)
  return path
}

const PASSPHRASE = 'correct horse battery'

describe('agent network', () => {
  it('says what to do when there is none', async () => {
    const none = { networks: () => ({ networks: [], open: null }) }
    const { out, status } = await ask(['network', 'list'], none)
    expect(status).toBe(0)
    expect(out).toMatch(
      /^You are not in any network yet: agent network create home\n.*agent join\n\nThe open network is off\.$/m,
    )
    expect(await ask(['network', 'show'], none)).toMatchObject({
      status: 2,
      err: expect.stringMatching(/agent network create/),
    })
  })

  it('tells what a new network needs, on a terminal', async () => {
    const { out, err } = await ask(['network', 'create', 'home'], {}, { columns: 100 })
    expect(plain(out)).toBe('This machine is apple in the new network home.\nun1token\n')
    expect(err).toMatch(/agent invite --network home/)
    expect(err).toMatch(/export-root home --to home-root\.age/)
  })

  it('asks before it is left, but not a script', async () => {
    const left: unknown[] = []
    const leaveNetwork: FakeMembership['leaveNetwork'] = async (network, force) => {
      left.push([network, force])
      return home
    }
    const exported: Partial<FakeMembership> = { leaveNetwork, network: () => ({ ...home, rootKey: 'exported' }) }
    expect(await ask(['network', 'leave', 'home'], exported, { answers: ['n'] })).toMatchObject({ status: 1 })
    expect(left).toEqual([])
    await ask(['network', 'leave', 'home'], exported, { answers: ['y'] })
    await ask(['network', 'leave', 'home', '--force'], exported, { answers: [] })
    await ask(['network', 'leave', 'home'], exported)
    expect(left).toEqual([
      [home.id, false],
      [home.id, true],
      [home.id, false],
    ])
  })

  it.each(['names', 'labels'])('warns of a delegate whose --%s are not limited', async (open) => {
    const limit = open === 'names' ? ['--labels', 'role=ci'] : ['--names', 'ci-*']
    const { out } = await ask(['network', 'delegate', 'home', 'pear', ...limit])
    expect(out.match(/Limit that with --\w+/g)).toEqual([`Limit that with --${open}`])
  })

  it('delegates what was said, and no more', async () => {
    const asked: unknown[] = []
    const delegate: FakeMembership['delegate'] = (network, request) => {
      asked.push(request)
      return fakeMembership().delegate(network, request)
    }
    const words = [
      '--may',
      'policy',
      '--may',
      'issue',
      '--names',
      'ci-*',
      '--labels',
      'zone=a',
      '--labels',
      'zone=b',
      '--labels',
      'role=*',
      '--days',
      '7',
    ]
    const { out } = await ask(['network', 'delegate', 'home', 'pear', ...words], { delegate })
    expect(asked).toEqual([
      {
        member: expect.stringMatching(/^12D3KooW/),
        may: ['issue', 'policy'],
        days: 7,
        names: ['ci-*'],
        labels: { zone: ['a', 'b'], role: ['*'] },
      },
    ])
    expect(out).toMatch(
      /^pear \(12D3KooW.*\) may invite machines to home and set the policy of home; this expires in 7 d\.\n {2}It may only assign the names ci-\* and the labels zone=a, zone=b, role=\*\.\n$/,
    )
  })
})

describe('a root key', () => {
  const exported = { root: '{"v":1}' }

  it('is exported to a new file of its owner, with a passphrase that is asked for twice and never shown', async () => {
    const exportRoot = () => exported
    const to = join(directory, 'root.age')
    const words = ['network', 'export-root', 'home', '--to', to]
    const { status, out, err } = await ask(words, { exportRoot }, { columns: 100, answers: [PASSPHRASE, PASSPHRASE] })
    expect(status).toBe(0)
    expect(out + err).not.toContain(PASSPHRASE)
    expect(await openRoot(readFileSync(to, 'utf8'), PASSPHRASE)).toBe(exported.root)
    expect(statSync(to).mode & 0o777).toBe(0o600)
    expect(err).toMatch(/agent network remove-root home/)
  })

  it('is not exported with a passphrase that is short, or not the same twice', async () => {
    const exportRoot = () => expect.unreachable()
    const to = join(directory, 'root.age')
    const words = ['network', 'export-root', 'home', '--to', to]
    const answers = ['short', PASSPHRASE, 'another one', PASSPHRASE, 'mistyped']
    const { status, err } = await ask(words, { exportRoot }, { answers })
    expect(status).toBe(2)
    expect(err).toMatch(/shorter than 8 characters/)
    expect(err).toMatch(/do not match/)
    expect(existsSync(to)).toBe(false)
  })

  it('takes the first line of a file as the passphrase, and needs one when nobody can be asked', async () => {
    const exportRoot = () => exported
    const file = fileOf('pass', `${PASSPHRASE}\r\nsecond line\n`)
    const words = ['network', 'export-root', 'home', '--to', '-']
    const { status, out, err } = await ask([...words, '--passphrase-file', file], { exportRoot })
    expect([status, await openRoot(out, PASSPHRASE), err]).toEqual([0, exported.root, ''])
    expect(await ask(words)).toMatchObject({ status: 2, err: expect.stringMatching(/--passphrase-file FILE/) })
    expect(await ask([...words, '--passphrase-file', fileOf('empty', '\n')])).toMatchObject({ status: 2 })
    expect(await ask([...words, '--passphrase-file', fileOf('short', 'short\n')])).toMatchObject({ status: 2 })
    expect(await ask([...words, '--passphrase', PASSPHRASE])).toMatchObject({ status: 2 })
  })

  it('never overwrites, and leaves no file when the agent refuses', async () => {
    const taken = fileOf('taken', 'mine')
    const pass = ['--passphrase-file', fileOf('pass', PASSPHRASE)]
    let isAsked = false
    const exportRoot = () => {
      isAsked = true
      throw new AgentError('not-found', 'the root key is not here')
    }
    expect(await ask(['network', 'export-root', 'home', '--to', taken, ...pass], { exportRoot })).toMatchObject({
      status: 1,
    })
    expect([isAsked, readFileSync(taken, 'utf8')]).toEqual([false, 'mine'])
    const to = join(directory, 'new.age')
    expect(await ask(['network', 'export-root', 'home', '--to', to, ...pass], { exportRoot })).toMatchObject({
      status: 5,
    })
    expect([isAsked, existsSync(to)]).toEqual([true, false])
  })

  it('comes back from a file or standard input', async () => {
    const given: unknown[] = []
    const importRoot: FakeMembership['importRoot'] = (_network, request) => {
      given.push(request)
      return home
    }
    const armored = await sealRoot(exported.root, PASSPHRASE, 1)
    const file = fileOf('root.age', armored)
    await ask(['network', 'import-root', 'home', file], { importRoot }, { answers: [PASSPHRASE] })
    const pass = fileOf('pass', PASSPHRASE)
    await ask(['network', 'import-root', 'home', '-', '--passphrase-file', pass], { importRoot }, { input: armored })
    expect(given).toEqual([exported, exported])
    expect(await ask(['network', 'import-root', 'home', '-'], { importRoot })).toMatchObject({ status: 2 })
    expect(await ask(['network', 'import-root', 'home', fileOf('large', 'x'.repeat(20_000))])).toMatchObject({
      status: 2,
      err: expect.stringMatching(/larger than/),
    })
  })
})

describe('a network that is named', () => {
  it('is passed on by every command that is about artifacts, and shown', async () => {
    writeFileSync(join(directory, 'notes'), 'x')
    const asked: unknown[] = []
    const askAgent = async (words: string[], replaced: Partial<AgentApi> = {}) => {
      await using agent = await serve(replaced)
      return await run(words, { socket: agent.socket })
    }
    const found = { ...artifact, network: 'home' }
    const api: Partial<AgentApi> = {
      search: (_words, _limit, network) => {
        asked.push(network)
        return { artifacts: [found, artifact], truncated: false, images: [], imagesTruncated: false }
      },
      artifact: (_ref, network) => {
        asked.push(network)
        return { ...found, holders: [] }
      },
      unpublish: (_ref, network) => {
        asked.push(network)
        return found
      },
      publishUpload: async ({ network }, bytes) => {
        for await (const _ of bytes);
        asked.push(network)
        return { artifact: found, announcedTo: 0 }
      },
      fetch: async (_ref, _onProgress, _signal, network) => {
        asked.push(network)
        throw notFound
      },
    }
    const within = ['--network', 'home']
    expect((await askAgent(['search', ...within], api)).out).toMatch(
      /^NAME +NETWORK +KIND.*\nhello +home +file.*\nhello +open/,
    )
    expect((await askAgent(['show', 'hello', ...within], api)).out).toMatch(/^Network +home$/m)
    expect((await askAgent(['unpublish', 'hello', ...within], api)).out).toMatch(/hello \(file, 4.8 MiB\) in home/)
    expect((await askAgent(['publish', join(directory, 'notes'), ...within], api)).out).toMatch(/in home$/m)
    await askAgent(['get', 'hello', ...within], api)
    expect(asked).toEqual(['home', 'home', 'home', 'home', 'home'])
    await askAgent(['search'], api)
    expect(asked.at(-1)).toBeUndefined()
    expect((await askAgent(['search'])).out).toMatch(/hello +open/)
  })
})
