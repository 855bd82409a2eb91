/**
 * Two closed networks on one agent, and the open one, in which all of them know each other: what is of one network is in no answer, no
 * log and no file of who is in the other only; and nothing is published by a guess, or left behind when a network is left.
 */
import { existsSync, readdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { base32 } from 'multiformats/bases/base32'
import { CID } from 'multiformats/cid'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { SearchResult } from '../../../agent/features/artifacts/schemas.ts'
import type { InviteResult, NetworkDetail } from '../../../agent/features/network-admin/schemas.ts'
import type { ServiceList } from '../../../agent/features/services/schemas.ts'
import { type RealAgent, until } from '../../support/agents.ts'
import {
  allSee,
  filesWith,
  findsNamed,
  invite,
  joinWith,
  Lab,
  publish,
  refuses,
  SOON_MS_MAX,
  says,
  secretOf,
} from '../members.ts'

/** Commands that tell what an agent knows. */
const QUESTIONS = [
  ['status'],
  ['peers'],
  ['network', 'list'],
  ['network', 'show'],
  ['member', 'list'],
  ['policy', 'show'],
  ['search'],
  ['invite', 'ls'],
  ['audit', '--limit', '1000'],
  ['config', 'show'],
]

describe('two networks on one agent', () => {
  let lab: Lab
  /** In both. */
  let hub: RealAgent
  let red: RealAgent
  let blue: RealAgent
  const ids: Record<string, string> = {}
  const cids: Record<string, string> = {}

  beforeAll(async () => {
    lab = await Lab.open()
    hub = await lab.start({ name: 'hub', flags: ['--services', 'stand=9', '--forwards', 'stand=0'] })
    const bootstrap = [await hub.address()]
    ;[red, blue] = await Promise.all([
      lab.start({ name: 'first', bootstrap }),
      lab.start({ name: 'second', bootstrap: [...bootstrap] }),
    ])
    for (const [name, as] of [
      ['crimson', 'oboe'],
      ['indigo', 'viola'],
    ] as const) {
      ids[name] = (await hub.json<NetworkDetail>('network', 'create', name, '--as', as)).id
    }
    await joinWith(red, await invite(hub, '--network', 'crimson', '--label', 'choir=tenors'), '--as', 'bassoon')
    await joinWith(blue, await invite(hub, '--network', 'indigo', '--label', 'choir=basses'), '--as', 'cello')
    cids.crimson = await publish(lab, hub, 'crimson-notes', 'for the winds', '--network', 'crimson')
    cids.indigo = await publish(lab, hub, 'indigo-notes', 'for the strings', '--network', 'indigo')
    await findsNamed(red, 'crimson-notes')
    await findsNamed(blue, 'indigo-notes')
    await allSee([hub, red], ['oboe', 'bassoon'], 'crimson')
    await allSee([hub, blue], ['viola', 'cello'], 'indigo')
    // The strictest case: they are peers of each other, in the open network.
    const { peerId } = await blue.status()
    await says(red, 'ping', (await blue.status()).listen[0] ?? '')
    await until(async () => (await red.status()).peers.some((peer) => peer.peerId === peerId), {
      what: 'red and blue are peers',
      ms: SOON_MS_MAX,
    })
  })
  afterAll(() => lab?.[Symbol.asyncDispose]())

  test('their members get what is published in theirs', async () => {
    await says(red, 'get', 'crimson-notes', '--to', lab.path('got'))
    expect(readFileSync(join(lab.path('got'), 'crimson-notes'), 'utf8')).toBe('for the winds')
    await says(blue, 'get', cids.indigo ?? '', '--to', lab.path('got'))
    expect(readFileSync(join(lab.path('got'), 'indigo-notes'), 'utf8')).toBe('for the strings')
  })

  test('no answer, log or file of one has a word of the other', async () => {
    const words = {
      crimson: { names: ['crimson', 'oboe', 'bassoon', 'tenors', 'for the winds'], agent: blue },
      indigo: { names: ['indigo', 'viola', 'cello', 'basses', 'for the strings'], agent: red },
    }
    for (const [network, { names, agent }] of Object.entries(words)) {
      const id = ids[network] ?? ''
      const secrets = { id: Buffer.from(id, 'hex'), 'id in hex': id, secret: secretOf(hub, id) }
      const said = (await Promise.all(QUESTIONS.map((words) => agent.run(...words)))).map(({ stdout }) => stdout)
      const told = (await Promise.all(QUESTIONS.map((words) => agent.run(...words, '--json')))).map(
        ({ stdout }) => stdout,
      )
      for (const text of [...said, ...told, ...agent.log]) {
        for (const word of [...names, id]) expect(text).not.toContain(word)
      }
      const named = Object.fromEntries(names.map((name) => [name, name]))
      // Nor does the DHT know who has what: its keys have the multihash as text.
      const { multihash } = CID.parse(cids[network] ?? '')
      const content = { digest: multihash.digest, 'key of the DHT': base32.baseEncode(multihash.bytes) }
      expect(filesWith(agent.state, { ...secrets, ...named, ...content })).toEqual([])
    }
  })

  test('and nothing of the other: by name, by CID, in any network that they are in', async () => {
    // Somebody told them the hash; two who have the bytes are their peers.
    for (const [agent, own, other] of [
      [red, 'crimson', 'indigo'],
      [blue, 'indigo', 'crimson'],
    ] as const) {
      const cid = cids[other] ?? ''
      expect(await refuses(agent, 'get', `${other}-notes`, '--to', lab.path('stolen'))).toContain('no artifact')
      await Promise.all([
        refuses(agent, 'get', cid, '--to', lab.path('stolen1')),
        refuses(agent, 'get', cid, '--network', own, '--to', lab.path('stolen2')),
        refuses(agent, 'get', cid, '--network', 'open', '--to', lab.path('stolen3')),
      ])
      expect(await refuses(agent, 'get', cid, '--network', other, '--to', lab.path('stolen'))).toContain(
        `this node is not in a closed network named "${other}"`,
      )
    }
    expect(readdirSync(lab.path('')).filter((name) => name.startsWith('stolen'))).toEqual([])
  })

  test('the agent that is in both tells each apart', async () => {
    const names = async (network: string) =>
      (await hub.json<{ artifacts: { name: string; network: string }[] }>('search', '--network', network)).artifacts
    expect(await names('crimson')).toMatchObject([{ name: 'crimson-notes', network: 'crimson' }])
    expect(await names('indigo')).toMatchObject([{ name: 'indigo-notes', network: 'indigo' }])
    const { peers } = await hub.status()
    const of = async (agent: RealAgent) => {
      const { peerId } = await agent.status()
      return peers.find((peer) => peer.peerId === peerId)?.networks
    }
    expect(await of(red)).toEqual(['open', 'crimson'])
    expect(await of(blue)).toEqual(['open', 'indigo'])
    // Who is not of a network is nobody there, whatever it is called elsewhere.
    expect(await refuses(hub, 'member', 'show', 'cello', '--network', 'crimson')).toContain('cello')
  })

  test('commands that only read take the default network, or the one after a member’s name', async () => {
    const { peerId } = await hub.status()
    const networkOf = async (typed: string) => {
      const { network, name } = await hub.json<{ network?: string; name?: string }>(...typed.split(' '))
      return network ?? name
    }
    const explain = 'policy explain'
    for (const typed of [
      'network show',
      'policy show',
      'member ls',
      `member show ${peerId}`,
      `${explain} ${peerId} ${peerId} content:fetch`,
    ])
      expect(await networkOf(typed), typed).toBe('crimson')
    for (const typed of ['member show cello.indigo', `${explain} cello.indigo viola content:fetch`])
      expect(await networkOf(typed), typed).toBe('indigo')
    expect((await hub.run('policy', 'show')).stderr).toContain(' in crimson, ')
    expect(await refuses(hub, 'member', 'show', 'cello')).toContain('`agent member show cello --network indigo`')
    expect(await refuses(hub, 'member', 'show', 'cello.indigo', '--network', 'crimson')).toContain('name one network')
  })

  test('advised commands name the network', async () => {
    const { stderr } = await hub.run('service', 'add', 'two', '9', '--proto', 'http', '--network', 'indigo')
    expect(stderr).toContain('agent open two.indigo\n')
    await says(hub, 'service', 'rm', 'two', '--network', 'indigo')
    expect(await refuses(hub, 'member', 'show', 'nobody', '--network', 'indigo')).toContain(
      '`agent member ls --network indigo`',
    )
  })

  test('publishing without a network goes to the only closed one, or is refused', async () => {
    const file = lab.file('unsaid', 'whose is this?')
    const said = await refuses(hub, 'publish', file)
    expect(said).toMatch(/this node is in 2 networks: (indigo, crimson|crimson, indigo)\n.*everybody.*--network open/s)
    expect(said).toContain('--network')
    expect(await says(red, 'publish', lab.file('ours', 'ours'))).toContain('Only members of crimson can see it.')
    await says(red, 'unpublish', 'ours')
    expect(await refuses(hub, 'publish', file, '--network', 'nowhere')).toContain(
      'not in a closed network named "nowhere"',
    )
    for (const agent of [hub, red, blue]) expect(await says(agent, 'search', 'unsaid')).not.toContain('whose')
  })

  test('a name without a network means the first network, never whichever has it', async () => {
    const to = ['--to', lab.path('mirror')]
    await publish(lab, red, 'score', 'by the winds')
    await findsNamed(hub, 'score')
    await says(hub, 'get', 'bassoon/score', ...to)
    await says(hub, 'get', 'score', '--network', 'crimson', ...to)
    await publish(lab, blue, 'score', 'by the strings')
    await publish(lab, blue, 'solo', 'by the cello')
    await findsNamed(hub, 'solo')
    await says(hub, 'get', 'score', '--to', lab.path('bare'))
    expect(readFileSync(lab.path('bare/score'), 'utf8')).toBe('by the winds')
    expect(await says(hub, 'network', 'ls')).toMatch(/^crimson \(default\) .*\nindigo +viola/m)
    for (const typed of ['get solo', 'history solo', 'pin solo', 'show indigo-notes', 'unpublish indigo-notes'])
      expect(await refuses(hub, ...typed.split(' '))).toContain(`\`agent ${typed} --network indigo\``)
    await says(hub, 'pin', 'solo', '--network', 'indigo')
    expect(await refuses(hub, 'pin', 'rm', 'solo')).toContain('has pinned solo in indigo, not in crimson')
    await says(hub, 'pin', 'rm', 'solo', '--network', 'indigo')
    expect(await refuses(hub, 'get', 'score.indigo')).toContain('`score --network indigo`')
    expect(await refuses(hub, 'logs', 'web')).toContain('no app "web" is known')
    expect(await refuses(hub, 'volume', 'show', 'db')).toContain('there is no volume db')
    await says(hub, 'volume', 'ls')
    for (const words of [
      ['exec', 'web', 'true'],
      ['stop', 'web'],
      ['volume', 'rm', 'db', '--yes'],
      ['volume', 'attach', 'db'],
      ['down', 'shop'],
    ])
      expect(await refuses(hub, ...words), words[0]).toContain('this machine is in 2 networks')

    // The namesake in indigo is revoked, so only crimson has a bassoon now.
    const namesake = await lab.start({ name: 'third' })
    await joinWith(namesake, await invite(hub, '--network', 'indigo'), '--as', 'bassoon')
    await says(hub, 'member', 'revoke', 'bassoon', '--network', 'indigo', '--yes')
    await lab.end(namesake)
    for (const words of [
      ['get', 'bassoon/score', ...to],
      ['--on', 'bassoon', 'status'],
      ['ping', 'bassoon'],
      ['allow', 'bassoon', 'api:admin'],
      ['member', 'label', 'bassoon', 'role=admin'],
      ['member', 'rename', 'bassoon', 'oboe'],
      ['member', 'revoke', 'bassoon', '--issuer'],
    ])
      expect(await refuses(hub, ...words), words[0]).toContain('several machines are called bassoon')
    await says(hub, 'get', 'bassoon/score', '--network', 'crimson', ...to)
    await says(hub, 'ping', 'bassoon.crimson')
    expect(await says(hub, 'ping', 'bassoon.crimson.internal', '-c', '1')).not.toContain('stranger')
    expect(await says(hub, 'member', 'label', 'cello', '--remove', 'role')).toMatch(/^cello .* in indigo\.$/m)
    const { invitation } = await hub.json<InviteResult>('invite', '--name', 'cello', '--network', 'crimson')
    expect(await refuses(hub, 'ping', 'cello')).toContain('a machine that was invited to crimson')
    await says(hub, 'invite', 'rm', invitation.id)
    await says(red, 'unpublish', 'score')
  })

  const offeredBy = async (agent: RealAgent) =>
    (await agent.client.get<ServiceList>('services')).services.flatMap((one) => (one.offer ? one.address : []))

  test('a configured service without a network stays in the first one', async () => {
    expect(await offeredBy(hub)).toEqual(['stand.crimson.internal'])
  })

  test('a network that is left leaves nothing behind, and the other one stays', async () => {
    const id = ids.crimson ?? ''
    const secret = secretOf(hub, id)
    expect(await refuses(hub, 'network', 'leave', 'crimson')).toContain('the only copy of the root key')
    const left = await hub.run('network', 'leave', 'crimson', '--force')
    expect(left.stderr).toContain('From now on, names without a network mean indigo.')
    await says(hub, 'show', 'indigo-notes')
    await expectNoCrimson(hub, id, secret)
    // Who stays notices, and gets nothing more.
    const { peerId } = await hub.status()
    const shared = async () => (await red.status()).peers.find((peer) => peer.peerId === peerId)?.networks
    await until(async () => (await shared())?.join() === 'open', { what: 'red knows that hub left', ms: SOON_MS_MAX })
    const found = async () => (await red.client.get<SearchResult>('search', { limit: 10 })).artifacts.length
    await until(async () => (await found()) === 0, { what: 'red no longer finds what hub shared', ms: SOON_MS_MAX })

    hub = await lab.restart(hub)
    await expectNoCrimson(hub, id, secret)
    await allSee([hub, blue], ['viola', 'cello'], 'indigo')
    expect(await says(hub, 'search')).toContain('indigo-notes')
  })

  test("a member's name means its key in the open network too, and a stranger's things say so", async () => {
    const open = ['--network', 'open']
    const to = ['--to', lab.path('public')]
    const stranger = await lab.start({ name: 'cello', bootstrap: [await hub.address()] })
    const { peerId } = await stranger.status()
    await publish(lab, stranger, 'tune', 'by a stranger', ...open)
    await findsNamed(hub, 'tune')
    expect(await refuses(hub, 'get', 'cello/tune', ...to)).not.toContain('--network open')
    expect(await refuses(hub, 'get', 'cello/tune', ...open, ...to)).toContain('no artifact cello/tune')
    expect(await refuses(hub, 'run', 'cello/tune', '--from', 'open', '--network', 'indigo')).toContain('has no app')
    expect(await says(hub, 'get', 'tune', ...open, ...to)).toContain(`Published by a stranger: ${peerId}`)
    expect(await says(hub, 'pin', 'tune', ...open)).toContain(`Published by a stranger: ${peerId}`)
    await says(hub, 'pin', 'rm', 'tune', ...open)
    const { cid, ...shown } = await hub.json<{ cid: string }>('show', 'tune', ...open)
    expect(shown).toMatchObject({ stranger: peerId })
    expect(await says(hub, 'get', cid, ...open, ...to)).toContain('may come from a stranger')
    expect(await refuses(hub, 'get', cid, ...open, '--to', '/proc/x')).toContain('may come from a stranger')
    await says(stranger, 'unpublish', 'tune', ...open)
    await publish(lab, stranger, 'lost', 'lost by a stranger', ...open)
    await findsNamed(hub, 'lost')
    await says(hub, 'invite', '--name', 'harp')
    expect(await refuses(hub, 'get', 'harp/lost', ...open, ...to)).toContain('has not joined yet')
    await publish(lab, blue, 'encore', 'by the cello', ...open)
    await findsNamed(hub, 'encore')
    expect(await says(hub, 'get', 'cello/encore', ...open, ...to)).not.toContain('stranger')
    await says(blue, 'unpublish', 'encore', ...open)
    await lab.end(stranger)
    for (const command of [['get', ...to], ['pin']])
      expect(await refuses(hub, ...command, 'lost', ...open)).toContain(`Published by a stranger: ${peerId}`)
    const { stderr } = await hub.run('pin', 'lost', ...open, '--json')
    expect(JSON.parse(stderr)).toMatchObject({ error: { message: expect.stringContaining('by a stranger') } })
  })
  test('a machine that was revoked is told so, and its names stay in that network', async () => {
    await publish(lab, hub, 'encore', 'never fetched')
    await findsNamed(blue, 'encore')
    expect((await blue.run('network', 'create', 'band')).stderr).toContain('Names without a network still mean indigo.')
    await publish(lab, blue, 'encore', 'by the band', '--network', 'band')
    await says(hub, 'member', 'revoke', 'cello', '--yes')
    await until(async () => (await says(blue, 'network', 'ls')).includes('revoked'), {
      what: 'blue knows that it is revoked',
      ms: SOON_MS_MAX,
    })
    for (const typed of [`get encore --to ${lab.path('late')}`, 'get nothing', 'forward web'])
      expect(await refuses(blue, ...typed.split(' ')), typed).toContain('this machine was revoked from indigo')
    expect(await refuses(blue, 'service', 'add', 'web', '80', '--network', 'indigo')).toContain('was revoked')
  })

  async function expectNoCrimson(agent: RealAgent, id: string, secret: Uint8Array): Promise<void> {
    expect(JSON.stringify(await agent.client.get('networks'))).not.toContain('crimson')
    expect(await refuses(agent, 'member', 'list', '--network', 'crimson')).toContain('not in a closed network named')
    expect(await says(agent, 'search')).not.toContain('crimson')
    expect(await offeredBy(agent)).toEqual([])
    expect((await agent.status()).warnings).toContainEqual(expect.objectContaining({ code: 'service.no-network' }))
    expect((await agent.status()).warnings).toContainEqual(expect.objectContaining({ code: 'forward.no-network' }))
    const { blobs } = await agent.client.get<{ content: { blobs: number } }>('status').then(({ content }) => content)
    expect(blobs, 'blobs of indigo only').toBe(2)
    // The audit log says for good that this network was here.
    const needles = {
      id: Buffer.from(id, 'hex'),
      'id in hex': id,
      secret,
      notes: 'crimson-notes',
      text: 'for the winds',
    }
    expect(filesWith(agent.state, needles)).toEqual([])
  }
})

test('an agent whose open network is off publishes in the only network that it is in', async () => {
  await using lab = await Lab.open()
  const alone = await lab.start({ name: 'alone', flags: ['--no-open'] })
  const file = lab.file('ours', 'ours')
  expect(await refuses(alone, 'publish', file)).toContain('this node is in no network')
  await says(alone, 'network', 'create', 'crimson')
  const { artifact } = await alone.json<{ artifact: { network: string } }>('publish', file)
  expect(artifact.network).toBe('crimson')
  // A policy that lets nobody see it.
  await says(alone, 'policy', 'set', lab.file('none.toml', 'grants = []'), '--yes')
  const said = await refuses(alone, 'publish', lab.file('unseen', 'unseen'))
  expect(said).toContain('nobody in "crimson" would see it')
  expect(existsSync(join(alone.state, 'networks'))).toBe(true)
})

test('a stranger does not pass for a member', async () => {
  await using lab = await Lab.open()
  const nas = await lab.start({ name: 'nas' })
  await lab.start({ name: 'pi.home', bootstrap: [await nas.address()] })
  const ping = async () => (await nas.run('ping', 'pi.home', '-c', '1')).stdout
  await expect.poll(ping).toContain('pi.home is a stranger that chose this name')
  expect(await says(nas, 'peers')).toContain('pi.home')
  await says(nas, 'network', 'create', 'home')
  expect(await says(nas, 'peers')).not.toContain('pi.home')
})
