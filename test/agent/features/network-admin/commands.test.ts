/** What all commands of closed networks have in common: JSON, refusals, exit statuses, clean text. Then: who is in, who is out. */
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import type { MemberView, NetworkDetail } from '../../../../agent/features/network-admin/schemas.ts'
import { notFound, serve, status } from '../../tools/api/fake-agent.ts'
import {
  type FakeMembership,
  fakeMembership,
  home,
  invitation,
  members,
  policy,
} from '../../tools/api/fake-membership.ts'
import { plain, run } from '../../tools/cli/capture.ts'
import { ask } from './ask-membership.ts'

let directory: string
beforeEach(() => {
  directory = mkdtempSync(join(tmpdir(), 'undernet-membership-cli-'))
})
afterEach(() => rmSync(directory, { recursive: true, force: true }))

const [, pear] = members as [MemberView, MemberView]

describe('every command', () => {
  it.each([
    [['network', 'list'], fakeMembership().networks()],
    [['network', 'show'], home],
    [['network', 'show', 'home'], home],
    [
      ['network', 'create', 'home', '--as', 'apple'],
      { ...home, member: { ...home.member, labels: {} }, nodes: 1, members: 1, invitations: [] },
    ],
    [['network', 'leave', 'home'], home],
    [['network', 'remove-root', 'home'], { ...home, rootKey: 'absent', may: [], issues: false }],
    [['invite', 'ls'], { invitations: [invitation] }],
    [['invite', 'ls'], { invitations: [invitation] }],
    [['invite', 'show', '0123'], invitation],
    [['invite', 'rm', '0123'], invitation],
    [['invite', 'rm', '0123'], invitation],
    [['member', 'list'], { network: 'home', members }],
    [['member', 'show', 'pear'], { network: 'home', ...pear }],
    [
      ['member', 'label', 'pear', 'zone=a'],
      { member: { ...pear, labels: { zone: 'a' } }, certified: true, delivered: true },
    ],
    [['policy', 'show'], policy],
    [
      ['policy', 'explain', 'pear', 'apple', 'content:fetch'],
      { network: 'home', allowed: true, rule: { index: 0, text: '* -> *: content:fetch, content:publish' } },
    ],
  ])('%j prints JSON with the names of the contract, and text for people', async (words, value) => {
    const json = await ask([...words, '--json'])
    expect(json).toMatchObject({ status: 0, err: '' })
    expect(JSON.parse(json.out)).toEqual(value)
    const text = await ask(words)
    expect(text).toMatchObject({ status: 0, err: '' })
    expect(text.out.length).toBeGreaterThan(5)
    expect(text.out).not.toContain('\x1b')
  })

  it('says that no agent is running, with exit status 3', async () => {
    const lines = [
      'network list',
      'network show',
      'network create x',
      'invite',
      'join un1x',
      'member list',
      'member revoke x',
      'policy show',
      'audit',
    ]
    for (const line of lines)
      expect([line, await run(line.split(' '), { socket: join(directory, 'no.sock') })]).toEqual([
        line,
        { status: 3, out: '', err: expect.stringMatching(/no agent is running/) },
      ])
  })

  it.each([
    ['network create My_Network', /a network cannot be "My_Network"/],
    ['network create home --as Gate', /--as cannot be "Gate"/],
    ['network delegate home pear --may issue,fly', /"fly" is not a known right/],
    ['network delegate home pear --names a*b*', /--names cannot be/],
    ['network delegate home pear --labels zone', /"zone" is not a label/],
    ['network delegate home pear --days 0', /--days must be a whole number from 1/],
    ['invite --expires soon', /--expires must be a duration like 90s, 1h30m or 7d/],
    ['invite --expires 1s', /--expires must be from 1m/],
    ['invite --expires 999w', /--expires must be from 1m/],
    ['invite --uses 0', /--uses must be a whole number/],
    ['invite --uses 1e3', /--uses must be a whole number/],
    ['invite --label Zone=a', /"Zone" is not a valid label key/],
    ['invite --label zone=', /invalid label value/],
    ['invite --label zone=a --label zone=b', /zone is given twice/],
    ['invite --name web_1', /--name cannot be/],
    ['invite rm zz', /not the id of an invitation/],
    ['join un1x --file y', /not both/],
    ['join home', /not its name/],
    ['join un1x --as Web', /--as cannot be/],
    ['member revoke pear --issued-after 2026-01-01', /requires --issuer/],
    ['member revoke pear --issuer --issued-after yesterday', /must be like 2026-11-01/],
    ['member label pear', /no label to set/],
    ['member label pear zone=a --remove zone', /both set and removed/],
    ['audit --limit many', /--limit must be a whole number/],
  ])('%s is refused with what to write instead, and exit status 2', async (line, message) => {
    const { status, err, out } = await ask(line.split(' '))
    expect([status, out]).toEqual([2, ''])
    expect(err).toMatch(message)
  })

  it('shows nothing of what peers wrote but its printable characters, and cuts nothing that must be whole', async () => {
    const hostile = 'a\x1b[2Jb\u202ec'
    const shown = 'a[2Jbc'
    const replaced: Partial<FakeMembership> = {
      members: () => ({
        network: hostile,
        members: [
          { ...pear, name: hostile, labels: { x: hostile }, issuer: { root: false, peerId: null, name: hostile } },
        ],
      }),
      member: () => ({ network: 'home', ...pear, name: hostile }),
      networks: () => ({
        networks: [{ ...home, name: hostile, member: { ...home.member, name: hostile } }],
        open: null,
      }),
      network: () => ({ ...home, member: { ...home.member, state: 'revoked', why: hostile } }),
      policy: () => ({ ...policy, text: hostile }),
      explain: () => ({ network: 'home', allowed: false, missing: hostile }),
      audit: async function* () {
        yield { at: hostile, event: hostile, name: hostile, why: hostile, by: hostile }
      },
    }
    const lines = [
      'member list',
      'member show x',
      'network list',
      'network show home',
      'policy show',
      'policy explain a b api:read',
      'audit',
    ]
    for (const line of lines) {
      const { out } = await ask(line.split(' '), replaced)
      expect(out.replaceAll('\n', '')).not.toMatch(/[\p{Cc}\p{Cf}]/u)
      expect(out).toContain(shown)
    }
  })
})

describe('colours', () => {
  it('are on a terminal, for what somebody should look at', async () => {
    const member = { ...home.member, issued: '2026-01-01T00:00:00.000Z', expires: '2026-01-02T00:00:00.000Z' }
    const ended: NetworkDetail = {
      ...home,
      member: { ...member, state: 'expired' },
      invitations: [{ ...invitation, state: 'used-up' }],
    }
    const replaced: Partial<FakeMembership> = {
      networks: () => ({ networks: [ended], open: null }),
      network: () => ended,
      invitations: () => ended.invitations,
      members: () => ({ network: 'home', members: members.map((one) => ({ ...one, ...member, state: 'expired' })) }),
      member: () => ({ network: 'home', ...pear, ...member, state: 'expired' }),
    }
    const screens = ['network list', 'network show home', 'invite ls', 'member list', 'member show pear', 'status']
    for (const screen of screens) {
      await using agent = await serve({
        membership: fakeMembership(replaced),
        status: () => ({ ...status, networks: [ended] }),
      })
      const asked = { socket: agent.socket }
      const { out, status: code } = await run(screen.split(' '), { ...asked, columns: 140 })
      expect([screen, code]).toEqual([screen, 0])
      expect(out).toContain(screen === 'invite ls' ? '\x1b[2mused up' : '\x1b[31m')
      // The same text as in a pipe, which has none.
      const { out: piped } = await run(screen.split(' '), asked)
      expect(plain(out)).toBe(piped)
    }
  })
})

describe('agent member', () => {
  it('asks before a key is revoked, with who it is; not a script, and not with --yes', async () => {
    const revoked: unknown[] = []
    const revoke: FakeMembership['revoke'] = (member, request) => {
      expect(member).toBe(pear.peerId)
      revoked.push(request)
      return fakeMembership().revoke(member, request)
    }
    const no = await ask(['member', 'revoke', 'pear'], { revoke }, { answers: [''] })
    expect(no.status).toBe(1)
    expect(plain(no.err)).toContain(`Permanently revoke pear (${pear.peerId})? [y/N]`)
    expect(revoked).toEqual([])
    await ask(['member', 'revoke', 'pear', '--reason', 'stolen'], { revoke }, { answers: ['yes'] })
    await ask(
      ['member', 'revoke', 'pear', '--yes', '--issuer', '--issued-after', '2026-11-01'],
      { revoke },
      { answers: [] },
    )
    const { out } = await ask(['member', 'revoke', 'pear'], { revoke })
    expect(revoked).toEqual(
      [{ reason: 'stolen' }, { issuer: true, issuedAfter: '2026-11-01T00:00:00.000Z', keepAsShown: [] }, {}].map(
        (one) => ({
          ...one,
          network: 'home',
        }),
      ),
    )
    expect(out).toBe(
      `Apps and plain volumes on pear stay there, out of the network’s reach. Their data can then be copied only on that machine.
Revoked: pear (12D3KooW…iLiFq7q) is permanently removed from home.
  1 member notified; 1 connection closed here.
  Any apps that it deployed keep running, but cannot resume or fail over: \`agent status\` on their machines shows what to do. If it had api:admin, check \`agent audit\` too: what it did with --on stays.
`,
    )
  })

  it('names the members that have not acknowledged a revocation', async () => {
    const revoke: FakeMembership['revoke'] = async (member, request) => ({
      ...(await fakeMembership().revoke(member, request)),
      unconfirmed: [{ name: 'web', peerId: pear.peerId }],
    })
    expect((await ask(['member', 'revoke', 'pear', '--yes'], { revoke })).out).toContain('No answer yet from web.')
  })

  it('advises the root key only against a member that may revoke, and keeps the same members there', async () => {
    const revoked = async (canRevoke: boolean) => {
      const revoke: FakeMembership['revoke'] = async (member, request) => ({
        ...(await fakeMembership().revoke(member, request)),
        issues: true,
        canRevoke,
        kept: ['kid'],
      })
      return (await ask(['member', 'revoke', 'pear', '--keep', 'kid'], { revoke })).out
    }
    expect(await revoked(true)).toContain(`agent member revoke ${pear.peerId} --network home --keep kid`)
    expect(await revoked(false)).not.toContain('root key')
  })

  it('warns of a namesake, and does not offer to keep it', async () => {
    const outWith = [{ name: 'web', peerId: '12D3KooWThief', sharesName: true }]
    const revocationPlan = () => ({
      network: 'home',
      peerId: pear.peerId,
      name: pear.name,
      hasRootKey: false,
      kept: [],
      lostLabels: [],
      gainedLabels: [],
      outWith,
    })
    for (const terminal of [undefined, { answers: ['n'] }]) {
      const { err } = await ask(['member', 'revoke', 'pear'], { revocationPlan }, terminal)
      expect(err).toContain('12D3KooWThief is called web, as another machine')
      expect(err).not.toMatch(/--keep (web|12D3)/)
    }
  })

  it('names those who go with it, and what to type so that they stay, or come back', async () => {
    const outWith = ['pi', 'tv', 'cam'].map((name) => ({ name, peerId: pear.peerId, sharesName: false }))
    const replaced: Partial<FakeMembership> = {
      revocationPlan: (_, { keep = [] }) => ({
        network: 'home',
        peerId: pear.peerId,
        name: pear.name,
        hasRootKey: false,
        kept: [],
        lostLabels: [],
        gainedLabels: [],
        outWith: outWith.filter(({ name }) => !keep.includes(name) && !keep.includes('*')),
      }),
      revoke: async (member, request) => ({
        ...(await fakeMembership().revoke(member, request)),
        delegates: outWith.slice(1, 2),
        alsoOut: outWith
          .slice(0, 2)
          .map((one, nth) => ({ ...one, labels: nth === 0 ? { role: 'media', zone: 'a' } : {} })),
      }),
    }
    const { err, out } = await ask(['member', 'revoke', 'pear', '--keep', 'cam'], replaced, { answers: ['y'] })
    expect(plain(err)).toMatch(
      /To keep them, answer n and run:\s+agent member revoke pear --keep cam,pi,tv\s+If it was stolen, keep only[^:]+: the thief[^.]+\.\s+Permanently revoke pear/,
    )
    expect(plain(err)).toContain(`Permanently revoke pear (${pear.peerId}), and remove pi, tv? [y/N]`)
    expect(out).toMatch(/tv .* is a delegate itself.*\n {2}To end that: agent member revoke 12D3/)
    expect(out).toContain(
      '    agent invite --network home --name pi --label role=media --label zone=a\n    agent invite --network home --name tv\n',
    )
    const flags = ['--issuer', '--issued-after', '2026-11-01', '--reason', 'was lost']
    const dated = await ask(['member', 'revoke', 'pear', ...flags], replaced, { answers: ['n'] })
    expect(plain(dated.err)).toContain("pear --issuer --issued-after 2026-11-01 --reason 'was lost' --keep pi,tv,cam")
    // Nobody is there to be asked.
    const script = await ask(['member', 'revoke', 'pear'], replaced)
    expect(script).toMatchObject({ status: 2, out: '' })
    expect(script.err).toContain('Add --keep pi,tv,cam to keep them, or --yes')
    const partial = await ask(['member', 'revoke', 'pear', '--keep', 'pi'], replaced)
    expect(partial).toMatchObject({ status: 2, err: expect.stringContaining('would also remove') })
    expect(await ask(['member', 'revoke', 'pear', '--yes'], replaced)).toMatchObject({ status: 0 })
    const all = await ask(['member', 'revoke', 'pear', '--keep', '*'], replaced, { answers: ['y'] })
    expect(plain(all.err)).toContain(`Permanently revoke pear (${pear.peerId})? [y/N]`)
  })

  it('asks about a key that nobody here knows, too', async () => {
    const outWith = [{ name: 'cam', peerId: pear.peerId, sharesName: false }]
    const unknown = {
      revocationPlan: () => ({
        network: 'home',
        peerId: pear.peerId,
        name: null,
        hasRootKey: false,
        kept: [],
        lostLabels: [],
        gainedLabels: [],
        outWith,
      }),
    }
    const { err, status } = await ask(['member', 'revoke', pear.peerId], unknown, { answers: ['y'] })
    expect(status).toBe(0)
    expect(plain(err)).toMatch(/the machine \w+, and remove cam\?/)
    const revocationPlan = () => {
      throw notFound
    }
    const revoke = () => {
      throw new Error('asked')
    }
    expect(await ask(['member', 'revoke', 'nobody', '--yes'], { revocationPlan, revoke })).toMatchObject({ status: 5 })
  })

  it('sets and removes labels', async () => {
    const asked: unknown[] = []
    const label: FakeMembership['label'] = async (member, request) => {
      asked.push(request)
      return { ...(await fakeMembership().label(member, request)), delivered: false }
    }
    const words = ['member', 'label', 'pear', 'zone=a', 'role=web', '--remove', 'old', '--network', 'home']
    expect((await ask(words, { label })).out).toBe(
      'pear (12D3KooW…iLiFq7q) now has zone=a, role=web.\n  It does not have its new certificate yet, and will get it when it next connects.\n',
    )
    expect(asked).toEqual([{ labels: { zone: 'a', role: 'web', old: null }, network: 'home' }])
  })

  it('says how to go on when this machine is alone', async () => {
    const [apple] = members as [MemberView]
    expect((await ask(['member', 'list'], { members: () => ({ network: 'home', members: [apple] }) })).out).toMatch(
      /No other members yet: agent invite/,
    )
  })
})

it('names the members that a delegate revoked after the preview', async () => {
  const revoke: FakeMembership['revoke'] = async (...asked) => ({
    ...(await fakeMembership().revoke(...asked)),
    stillOut: [{ name: 'alice', peerId: '12D3KooWalice' }],
  })
  expect((await ask(['member', 'revoke', 'pear'], { revoke })).out).toContain('stay revoked: alice')
})
