/** Three machines on the default policy, managed without a policy file. */
import { execFileSync } from 'node:child_process'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { InviteResult } from '../../../agent/features/network-admin/schemas.ts'
import { run } from '../../agent/tools/cli/capture.ts'
import { freePort, type RealAgent } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { Applications } from '../applications.ts'
import { allSee, Lab, refuses, SOON_MS_MAX } from '../members.ts'

/** A presence lease lasts a minute and is renewed every 20 s. */
const LEASE_LEFT_MS_MIN = 35_000

describe('a household', () => {
  let lab: Lab
  let nas: RealAgent
  let laptop: RealAgent
  let pi: RealAgent
  let token = ''
  const apps = new Applications()
  /** Where laptop and pi forward the service web. */
  const ports: number[] = []

  beforeAll(async () => {
    lab = await Lab.open()
    ports.push(await freePort(), await freePort())
    const flags = (nth: number) => ['--forwards', `web.home=127.0.0.1:${ports[nth]}`]
    ;[nas, laptop, pi] = await Promise.all([
      lab.start({ name: 'nas' }),
      lab.start({ name: 'laptop', flags: flags(0) }),
      lab.start({ name: 'pi', flags: flags(1) }),
    ])
  })
  afterAll(async () => {
    apps[Symbol.dispose]()
    await lab?.[Symbol.asyncDispose]()
  })

  /** Whether laptop and pi get an answer from web. */
  async function reach(...expected: boolean[]): Promise<void> {
    const answers = (port: number) =>
      fetch(`http://127.0.0.1:${port}/`).then(
        async (reply) => (await reply.text()) === 'hello',
        () => false,
      )
    await soon(() => Promise.all(ports.map(answers))).toEqual(expected)
  }

  test('is set up with one command on each machine', async () => {
    const created = await run(['network', 'create', 'home', '--share-store'], { socket: nas.socket, columns: 120 })
    expect(created.out).toContain('can fetch the Nix store')
    expect(created.err).toMatch(/`agent join`.*lets 5 machines into home and expires in (1 h|60 min)/s)
    token = /un1\w+/.exec(created.out)?.[0] ?? ''
    for (const agent of [laptop, pi]) await type(agent, `join ${token}`)
    expect(await type(pi, 'network share home')).toContain('what this machine published')
    await allSee([nas, laptop, pi], ['nas', 'laptop', 'pi'])
    await type(nas, `service add web ${await apps.http('hello')}`)
    await reach(true, true)
  })

  test('denies a service to one member, or to all but one, and undoes that step by step', async () => {
    const first = await type(nas, 'policy show')
    expect(await type(nas, 'deny laptop web')).toMatch(
      /^laptop loses service:connect web\n.*agent policy undo\nlaptop is \w+, which named itself.\n$/,
    )
    await reach(false, true)
    await soon(() => type(laptop, 'service ls')).toMatch(/not allowed from this machine.*agent allow laptop web/)
    expect(await type(pi, 'service ls')).not.toContain('not allowed')
    expect(await run(['deny', 'nas', 'web'], { socket: pi.socket })).toMatchObject({ status: 4, out: '' })
    const shown = await type(nas, 'policy show')
    expect(shown).toContain('# laptop\nto = "*"\ndeny = ["service:connect web"]')
    expect(await type(nas, `policy set ${lab.file('same.toml', shown)}`)).toContain('No changes')
    expect(await type(nas, 'deny everyone web')).toContain('nas, pi lose service:connect web')
    expect(await type(nas, 'allow laptop web')).toContain('laptop gains service:connect web')
    await reach(true, false)
    expect(await type(nas, 'allow pi *')).toContain('A denial of service:connect web still applies')
    expect(await type(pi, 'allow pi web', 4)).toContain('not allowed to set the policy')
    await type(nas, 'allow pi api:admin')
    expect(await type(nas, 'deny pi api:read')).toContain('deny api:admin too')
    for (let nth = 0; nth < 6; nth++) await type(nas, 'policy undo')
    expect(await type(nas, 'policy show')).toBe(first)
    expect(await type(nas, 'policy undo', 5)).toContain('no change to undo')
    await reach(true, true)
  })

  test('points out typos, and who would be locked out', async () => {
    expect(await type(nas, 'deny lapto web', 5)).toContain('Did you mean laptop?')
    expect(await type(nas, 'deny laptop content:fech', 2)).toContain('did you mean "content:fetch"?')
    const asked = await run(['deny', 'laptop', 'wbe'], { socket: nas.socket, answers: ['n'] })
    expect(asked).toMatchObject({ status: 1, out: expect.stringContaining('Did you mean web?') })
    const folder = await run(['deny', 'laptop', 'photos'], { socket: nas.socket, answers: ['n'] })
    expect(folder.out).toContain('does not affect files or folders')
    expect(await type(pi, 'open wbe', 5)).toContain('Did you mean web?')
    const typos = lab.file('typos.toml', '[[grants]]\nfrom = "name:lapto"\nto = "*"\nallow = ["content:fetch"]')
    expect(await type(nas, `policy set ${typos} --yes`)).toMatch(
      /laptop, nas, pi lose content:fetch.*Did you mean name:laptop\?/s,
    )
    await soon(() => warningsOf(laptop)).toContain('policy.allows-nothing')
    await type(nas, 'policy undo')
    await soon(() => warningsOf(laptop)).not.toContain('policy.allows-nothing')
  })

  test('renames a member, which neither gains rights nor escapes a denial', async () => {
    const grant = (name: string) => `[[grants]]\nfrom = "name:${name}"\nto = "*"\nallow = ["image:private *"]\n`
    const withGrants = async (...names: string[]) =>
      `policy set ${lab.file('named.toml', (await type(nas, 'policy show')) + names.map(grant).join(''))}`
    await type(nas, 'member confirm laptop')
    await soon(() => type(nas, 'member show laptop --json')).not.toContain('invitedAs')
    await type(nas, await withGrants('laptop', 'admin-*'))
    await type(nas, 'deny laptop web')
    expect(await type(nas, 'member rename laptop pi', 1)).toContain('is taken')
    expect(await type(nas, 'member rename pi admin-1', 2)).toContain(
      'would gain what the policy grants to name:admin-*',
    )
    expect(await type(nas, 'member rename pi web', 1)).toContain('web is the name of a service')
    expect(await type(pi, 'member rename pi mine', 4)).toContain('only the root key')
    expect(await type(nas, 'member rename laptop kids')).toContain('The policy now uses its peer id')
    await type(nas, 'member rename nas attic')
    await allSee([nas, laptop, pi], ['attic', 'kids', 'pi'])
    await type(nas, 'policy explain kids attic image:private app')
    await reach(false, true)
    await type(nas, 'allow kids web')
    await reach(true, true)
  })

  test('shows a machine as offline before its lease ends, and renames it when it is back', async () => {
    await pi.end('SIGKILL')
    await expect.poll(() => type(nas, 'member ls'), { timeout: LEASE_LEFT_MS_MIN }).toMatch(/^pi +offline/m)
    expect(await type(nas, 'member rename pi garage')).toContain('when it is next online')
    await soon(() => type(laptop, 'member ls')).toMatch(/^garage /m)
    await type(nas, 'member label garage room=garage')
    pi = await lab.restart(pi)
    await allSee([nas, pi], ['attic', 'kids', 'garage'])
  })

  test('explains names that are taken, and copes with two networks', async () => {
    const late = await lab.start({ name: 'attic' })
    await type(late, 'network create home --strict')
    await type(late, 'policy explain attic attic content:fetch', 4)
    expect(await type(late, `join ${token}`)).toMatch(
      /attic is taken.*agent member rename attic-\w+ NAME.*called home-2 here.*still mean home\. For home-2/s,
    )
    await soon(() => type(late, 'member ls')).toMatch(/Network home\n.*Network home-2\n.*kids/s)
    await type(late, 'member show kids.home-2')
    await type(late, 'policy show')
    await type(late, 'network leave home --force')
    await type(late, 'network leave home-2')
    await soon(() => type(nas, 'member ls')).toMatch(/^attic-\w+ +left/m)
    expect(await type(late, `join ${token} --as shed`)).toMatch(/in network home[;.].*rename attic-\w+ shed/s)
    await soon(() => type(nas, 'member ls')).toMatch(/^attic-\w+ +online/m)
    await lab.end(late)
    const invited = await lab.start({ name: 'thinkpad' })
    const named = await nas.json<{ token: string }>('invite', '--name', 'attic')
    expect(await type(invited, `join ${named.token}`)).toMatch(/is attic-\w+ in.*The name attic is taken/s)
    await type(invited, 'network leave home')
    await lab.end(invited)
  })

  test('warns when nobody can invite, and finds its members again after a restore', async () => {
    const pass = `--passphrase-file ${lab.file('pass', 'correct horse battery staple')}`
    await type(nas, `network export-root home --to ${lab.path('home.age')} ${pass}`)
    await type(nas, 'network leave home')
    await soon(() => warningsOf(laptop)).toContain('network.no-issuer')
    await type(nas, `network restore ${lab.path('home.age')} ${pass}`)
    await allSee([nas, laptop], ['attic', 'kids', 'garage'])
    await type(nas, 'policy accept')
    await type(nas, 'member rename attic nas')
    await soon(() => warningsOf(laptop)).not.toContain('network.no-issuer')
  })

  const adoption = async () => `--adopt ${(await nas.client.get<{ id: string }>('policy')).id}`

  test('grants nothing as a side effect of an edit', async () => {
    await type(nas, 'deny kids content:sign')
    expect(await type(nas, 'allow everyone content:sign')).toContain('A denial of content:sign still applies')
    await type(nas, 'network delegate home kids --may policy')
    await soon(() => type(laptop, 'policy show')).toBe(await type(nas, 'policy show'))
    await type(laptop, 'allow name:garage image:private *')
    await soon(() => type(nas, 'policy show')).toContain('name:garage')
    expect(await type(nas, 'deny kids web', 2)).toContain('changes that kids made')
    expect(await type(nas, 'member rename garage everyone', 2)).toContain('would adopt grants')
    const reviewed = await adoption()
    await type(laptop, 'allow everyone api:admin')
    await soon(() => type(nas, 'policy show')).toContain('"api:admin"')
    expect(await type(nas, `deny kids web --yes ${reviewed}`, 2)).toMatch(/^\+ .*api:admin/m)
    await type(laptop, 'policy undo')
    await soon(() => type(nas, 'policy show')).not.toContain('"api:admin"')
    await type(nas, `deny kids web ${await adoption()}`)
    expect(await type(nas, 'policy undo --yes', 2)).toContain('changes that kids made')
    await type(nas, 'member rename garage everyone')
    expect(await type(nas, 'allow everyone web', 2)).toContain('ambiguous')
    await type(nas, 'member rename everyone workshop')
  })

  test('notices a change that another machine’s policy undoes, and makes it again or gives it up', async () => {
    const stale = lab.file('stale.toml', await type(nas, 'policy show'))
    const lose = async (verb: string) => {
      await type(nas, `deny kids ${verb} --yes`)
      await soon(() => type(laptop, 'policy show')).toBe(await type(nas, 'policy show'))
      await type(laptop, `policy set ${stale} --yes`)
      await soon(() => warningsOf(nas)).toContain('policy.changes-lost')
    }
    await lose('relay:use')
    expect(await type(nas, 'status')).toMatch(/kids signed.*"kids -> \*: deny relay:use" is gone.*agent policy redo/s)
    expect(await type(nas, `policy redo ${await adoption()}`)).toContain('kids loses relay:use')
    expect(await warningsOf(nas)).not.toContain('policy.changes-lost')
    await lose('net:ping')
    await type(nas, 'policy accept')
    expect(await type(nas, 'policy undo --yes', 2)).toContain('changes that kids made')
    expect(await warningsOf(nas)).not.toContain('policy.changes-lost')
    await type(nas, `policy set ${stale} --yes`)
  })

  const declined = async (line: string) => (await run(line.split(' '), { socket: nas.socket, answers: ['n'] })).out

  test('says that denying a member the right to publish hides what it has published', async () => {
    expect(await type(nas, 'deny kids image:push * --yes')).toContain('is hidden until they get that grant back')
    expect(await type(nas, 'policy undo --yes')).not.toContain('is hidden')
  })

  test('shows the limits of a delegation, and ends it without losing the member', async () => {
    await type(nas, 'network delegate home kids --may issue,revoke --labels role=ci --days 7')
    const shown = /Delegation +issue, revoke; only the labels role=ci; expires in 7 d/
    expect(await type(nas, 'member show kids')).toMatch(shown)
    expect(await type(nas, 'network show')).toMatch(/^Delegates\n *kids +issue, revoke; only the labels role=ci/m)
    expect(await declined('network delegate home kids --may issue,revoke,policy')).toMatch(
      /^So far, kids \S+ may only assign the labels role=ci\. This lifts that limit/,
    )
    await soon(() => type(laptop, 'network show')).toMatch(shown)
    expect(await type(laptop, 'invite --label role=admin', 4)).toContain('this machine may only assign role=ci')
    expect(await type(laptop, 'member revoke nas', 2)).toContain('has the root key')
    expect(await type(nas, 'network delegate home kids --may none')).toContain('no longer a delegate')
    await soon(() => type(laptop, 'network show')).toContain('cannot invite, revoke or set the policy')
    expect(await type(nas, 'member show kids')).not.toContain('Delegation')
    expect(await type(nas, 'network show')).not.toContain('Delegates')
    await type(nas, 'network delegate home kids')
    await soon(() => type(laptop, 'network show')).toMatch(/Rights +issue/)
  })

  test('is told who loses which labels and rights before a delegate is narrowed or revoked', async () => {
    await type(nas, 'network delegate home kids --may issue,revoke')
    await soon(() => type(laptop, 'network show')).toMatch(/Rights +issue, revoke/)
    await type(laptop, 'member label workshop room=attic role=ci')
    const labelled = /Labels +role=ci, room=attic.*Issued by +kids/s
    await soon(() => type(nas, 'member show workshop')).toMatch(labelled)
    const lost = /^workshop loses role=ci, room=attic$/m
    expect(await declined('member revoke kids')).toMatch(lost)
    // The root had given room another value, which rules out the one in the certificate that is kept.
    expect(await declined('member revoke kids --keep workshop')).toMatch(/^workshop loses room=attic$/m)
    expect(await declined('network delegate home kids')).toMatch(/^kids \S+ loses the right to revoke members of home/)
    expect(await type(nas, 'member show kids')).toMatch(/Delegation +issue, revoke/)
    expect(await type(nas, 'member show workshop')).toMatch(labelled)
    expect(await type(nas, 'network delegate home kids')).toMatch(lost)
    expect(await type(nas, 'member show workshop')).toMatch(/Labels +none/)
  })

  test('tells a former delegate that its tokens are refused, and advises only what it may do', async () => {
    await type(nas, 'network delegate home kids --may issue,policy')
    await soon(() => type(laptop, 'network show')).toMatch(/Rights +issue, policy/)
    await type(laptop, 'invite --name web1')
    await type(laptop, 'invite --name ci-*')
    await type(laptop, 'deny kids printer --yes')
    await soon(() => type(nas, 'policy show')).toContain('printer')
    await type(nas, 'network delegate home kids --names ci-* --end-policy')
    await soon(() => type(laptop, 'invite ls')).toMatch(/web1 .* suspended/)
    await soon(() => type(laptop, 'invite ls')).toMatch(/ci-\* .* in \d/)
    await type(nas, 'network delegate home kids --may none')
    await soon(() => type(laptop, 'invite ls')).toMatch(/ci-\* .* suspended/)
    expect(await type(laptop, 'status')).toMatch(/may no longer set the policy.*agent policy accept/s)
    expect(await type(laptop, 'status')).not.toContain('policy redo')
    await type(laptop, 'policy accept')
    expect(await warningsOf(laptop)).not.toContain('policy.changes-lost')
  })

  test('is warned when a delegate takes the name in an invitation, which then grants and reaches nothing', async () => {
    await type(nas, 'network delegate home kids')
    await type(nas, 'invite --name vault')
    await soon(() => laptop.client.get('networks/home')).toMatchObject({ may: ['issue'] })
    const impostor = await lab.start({ name: 'impostor' })
    await type(impostor, `join ${(await laptop.json<InviteResult>('invite', '--name', 'vault')).token}`)
    await soon(() => warningsOf(nas)).toContain('member.name-contested')
    expect(await type(nas, 'member ls')).toContain('vault (contested)')
    await soon(() => impostor.client.get('networks/home')).not.toMatchObject({ policyVersion: null })
    await type(impostor, `publish ${lab.file('tool', 'not yours')}`)
    await soon(() => type(nas, 'search tool')).toContain('tool')
    const fetches = [`get vault/tool --network home --to ${lab.path('got')}`, 'run vault/tool --network home']
    for (const line of ['allow vault api:admin --yes', '--on vault status', ...fetches])
      expect(await refuses(nas, ...line.split(' '))).toContain('did not use the invitation')
    const policy = await type(nas, 'policy show')
    const grant = '[[grants]]\nfrom = "name:vault"\nto = "*"\nallow = ["api:read"]'
    await type(nas, `policy set ${lab.file('vault.toml', `${policy}\n${grant}`)} --yes`)
    await soon(() => type(impostor, 'policy show')).toContain('name:vault')
    await refuses(impostor, '--on', (await nas.status()).peerId, 'status')
    await type(nas, `policy set ${lab.file('before.toml', policy)} --yes`)
    await type(nas, `member revoke ${(await impostor.status()).peerId} --yes`)
    expect(await warningsOf(nas)).not.toContain('member.name-contested')
    expect(await refuses(nas, 'show', 'vault/tool', '--network', 'open')).toContain('no member is called vault now')
    expect(await refuses(nas, 'show', 'builds.home/tool', '--network', 'open')).toContain('no member of home is called')
    await lab.end(impostor)
  })

  test('is told what a replacement machine lacks, with commands that carry it over', async () => {
    const old = await nas.json<{ peerId: string }>('member', 'show', 'kids')
    for (const line of ['deny kids *', 'allow kids printer', 'allow name:kids api:read'])
      await type(nas, `${line} --yes`)
    await type(nas, 'member label kids room=den')
    await type(nas, 'network delegate home kids --may issue,revoke --names ci-* --labels role=* --days 30 --yes')
    const printed = await type(nas, 'invite --name kids')
    expect(printed).toMatch(
      /grants to everyone, name:kids\. It gets the old key's denials as it joins\. It does not get the old key's grants, labels or delegation\./,
    )
    expect(printed).toContain("delegate home kids --may issue,revoke --names 'ci-*' --labels 'role=*' --days 30")
    const commands = [...printed.matchAll(/(?:`|^ +)agent ([^`\n]+)/gm)].map(([, line = '']) =>
      [...line.matchAll(/'(.*?)'|\S+/g)].map(([word, quoted]) => quoted ?? word),
    )
    const [replace, ...carryOver] = commands
    expect(replace).toEqual(['member', 'replace', old.peerId, '--network', 'home'])
    await type(nas, `member revoke ${old.peerId}`)
    expect(await type(nas, 'policy show')).toContain(`${old.peerId}" # kids was revoked, so this rule has no effect`)
    const again = await type(nas, 'invite --name kids')
    expect(again.split('once it has joined')[1]).toBe(printed.split('once it has joined')[1])
    const fresh = await lab.start({ name: 'fresh' })
    await type(fresh, `join ${/un1\w+/.exec(printed)?.[0]}`)
    await type(nas, 'policy explain kids nas service:connect other', 4)
    for (const words of carryOver) expect(await run(words, { socket: nas.socket })).toMatchObject({ status: 0 })
    await type(nas, 'policy explain kids nas service:connect other', 4)
    await type(nas, 'policy explain kids nas service:connect printer')
    expect(await type(nas, 'member show kids')).toMatch(/Labels +room=den/)
    await soon(() => fresh.client.get('networks/home')).toMatchObject({ may: ['issue', 'revoke'] })
  })

  test('is asked on a terminal whether to share the Nix store', needs('nix'), async () => {
    // A new installation has no store until its first use.
    execFileSync('nix-store', ['--init'])
    const { out } = await run(['network', 'create', 'shared'], { socket: pi.socket, answers: ['y'] })
    expect(out).toContain('can fetch the Nix store')
    const { err } = await run(['network', 'create', 'private'], { socket: pi.socket, answers: [''] })
    expect(err).toContain('agent network share private store')
  })
})

async function warningsOf(agent: RealAgent): Promise<string[]> {
  return (await agent.status()).warnings.map(({ code }) => code)
}

/** Runs a command in this process, which is much faster, and returns all that it printed. */
async function type(agent: RealAgent, line: string, expected = 0): Promise<string> {
  const { status, out, err } = await run(line.split(' '), { socket: agent.socket })
  expect(status, `${line} on ${agent.name}: ${out}${err}`).toBe(expected)
  return out + err
}

function soon<T>(look: () => Promise<T>) {
  return expect.poll(look, { timeout: SOON_MS_MAX })
}
