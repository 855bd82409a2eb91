/** `agent policy` and `agent audit`: who may do what, and what came of it. */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import type { AuditEntry } from '../../../../agent/features/network-admin/audit/schemas.ts'
import { notFound } from '../../tools/api/fake-agent.ts'
import { auditLog, type FakeMembership, fakeMembership, policy } from '../../tools/api/fake-membership.ts'
import { run } from '../../tools/cli/capture.ts'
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

describe('agent policy', () => {
  const NEW = '[[grants]]\nfrom = "name:p*"\nto = "name:db1"\nallow = ["service:connect pg"]\n'

  it('shows what it takes: setting it again changes nothing', async () => {
    const { out } = await ask(['policy', 'show'])
    const again = await ask(
      ['policy', 'set', '-'],
      {
        setPolicy: () => {
          throw new Error('asked')
        },
      },
      { input: out },
    )
    expect(again).toMatchObject({ status: 0, out: expect.stringMatching(/^No changes: version 1/) })
  })

  it('denies a key that is not listed as a member', async () => {
    const member = () => expect.unreachable()
    const { out } = await ask(['deny', `12D3KooW${'a'.repeat(44)}`, 'content:fetch', '--yes'], { member })
    expect(out).toContain('Version 2 is in force')
  })

  it('takes a service by the name that `service ls` shows', async () => {
    const deny = (...words: string[]) => ask(['deny', `12D3KooW${'a'.repeat(44)}`, ...words, '--yes'], {})
    expect((await deny('web.home.internal')).out).toContain('Version 2 is in force')
    expect((await deny('web.nas.home')).err).toContain('Write web.home instead')
    expect((await deny('web.home', '--network', 'work')).err).toContain('Leave one of them out')
  })

  it("signs a delegate's policy with the root key, even unchanged", async () => {
    const delegated = () => ({ ...policy, issuer: { root: false, peerId: null, name: 'pear' } })
    const { out } = await ask(['policy', 'set', '-'], { policy: delegated }, { input: policy.text })
    expect(out).toContain('Version 2 is in force')
  })

  it.each([
    ['deny', 'everyone', 'db'],
    ['policy', 'undo'],
    ['policy', 'redo'],
  ])('adopts a delegate’s changes with `%s %s` only after a review of that very policy', async (...line) => {
    const delegated = { added: ['* -> *: api:admin'], removed: ['* -> *: deny relay:use'] }
    const issuer = { root: false, peerId: null, name: 'pear' }
    const agent = { policy: () => ({ ...policy, issuer, delegated, previous: NEW, redone: NEW }) }
    const listed = expect.stringContaining('- * -> *: deny relay:use\n+ * -> *: api:admin')
    for (const flags of [[], ['--yes'], ['--adopt', 'cd'.repeat(32)]])
      expect(await ask([...line, ...flags], agent)).toMatchObject({ status: 2, err: listed })
    expect(await ask([...line, '--yes'], agent, { answers: ['y'] })).toMatchObject({ status: 2 })
    expect(await ask(line, agent, { answers: ['n'] })).toMatchObject({ status: 1, err: listed })
    expect(await ask(line, agent, { answers: ['y'] })).toMatchObject({ status: 0, err: listed })
    expect(await ask([...line, '--adopt', policy.id], agent)).toMatchObject({ status: 0 })
  })

  describe('with a member that chose its name', () => {
    const chosen = { ...fakeMembership().member('pear'), invitedAs: '*' }
    const grantTo = (selector: string) => `[[grants]]\nfrom = "${selector}"\nto = "*"\nallow = ["api:read"]\n`
    async function set(selector: string, more: Partial<FakeMembership> = {}, flags: string[] = [], isScript = false) {
      let sent = ''
      const agent: Partial<FakeMembership> = {
        members: () => ({ network: 'home', members: [chosen] }),
        setPolicy({ text }) {
          sent = text
          return policy
        },
        ...more,
      }
      const { out } = await ask(
        ['policy', 'set', fileOf('chosen.toml', grantTo(selector)), ...flags],
        agent,
        isScript ? {} : { answers: ['y'] },
      )
      return { out, sent }
    }

    it('shows that member and sends its key', async () => {
      const { out, sent } = await set('name:pear')
      expect(out).toContain(`! name:pear is saved as peer:${chosen.peerId}`)
      expect(out).toContain('pear gains api:read')
      expect(sent).toContain(`peer:${chosen.peerId}`)
    })

    it('gives it nothing unless the user is asked', async () => {
      for (const { out, sent } of [
        await set('name:pear', {}, ['--yes']),
        await set('name:pear', {}, ['--yes'], true),
      ]) {
        expect(out).toContain('! name:pear skips pear')
        expect(sent).toBe(grantTo('name:pear'))
      }
    })

    it('says that a pattern skips it, and how to confirm the name', async () => {
      const { out } = await set('name:p*')
      expect(out).toContain('! name:p* skips pear')
      expect(out).toContain(`agent member confirm ${chosen.peerId} pear --network home`)
      expect(out).not.toMatch(/gains api:read|matches nobody/)
    })

    it('leaves a name that has meant another machine, or that a policy has had', async () => {
      const member = () => {
        throw notFound
      }
      expect((await set('name:pear', { member })).sent).toBe(grantTo('name:pear'))
      const earlier = () => ({ ...policy, earlierNames: ['pear'] })
      expect((await set('name:pear', { policy: earlier })).sent).toBe(grantTo('name:pear'))
      const text = grantTo('name:pear').replace('api:read', 'relay:use')
      expect((await set('name:pear', { policy: () => ({ ...policy, text }) })).sent).toBe(grantTo('name:pear'))
    })
  })

  it('shows which grants come and go, asks, and says which policy it takes the place of', async () => {
    const asked: unknown[] = []
    const setPolicy: FakeMembership['setPolicy'] = (request) => {
      asked.push(request)
      return fakeMembership().setPolicy(request)
    }
    const file = fileOf('policy.toml', NEW)
    const change =
      '- * -> *: content:fetch, content:publish\n+ name:p* -> name:db1: service:connect pg\n  name:p* matches pear\napple, pear, quince lose content:fetch, content:publish\nWhat they have pushed or published is hidden until they get that grant back.\n! name:db1 matches nobody yet.\n! No service called pg is known here. This does not affect files or folders.\n'
    const no = await ask(['policy', 'set', file], { setPolicy }, { answers: ['n'] })
    expect(no).toMatchObject({ status: 1, out: change })
    expect(asked).toEqual([])
    const { out } = await ask(['policy', 'set', file], { setPolicy }, { answers: ['y'] })
    expect(out).toBe(`${change}Version 2 is in force in home. To go back: agent policy undo\n`)
    const script = await ask(['policy', 'set', '-'], { setPolicy }, { input: NEW })
    expect(script).toMatchObject({ status: 2, err: expect.stringMatching(/drops.*content:publish.*--yes/s) })
    const json = await ask(['policy', 'set', '-', '--json', '--yes'], { setPolicy }, { input: NEW })
    expect(JSON.parse(json.out)).toMatchObject({
      version: 2,
      added: [expect.any(String)],
      removed: [expect.any(String)],
    })
    await ask(['policy', 'set', file, '--yes'], { setPolicy })
    expect(asked).toEqual([
      { text: NEW, replaces: policy.id },
      { text: NEW, force: true },
      { text: NEW, force: true },
    ])
  })

  it('can be the first one, and can have no grants', async () => {
    const asked: unknown[] = []
    const replaced: Partial<FakeMembership> = {
      policy: () => {
        throw notFound
      },
      setPolicy: (request) => {
        asked.push(request)
        return { ...policy, text: request.text }
      },
    }
    expect((await ask(['policy', 'set', fileOf('none.toml', 'grants = []')], replaced)).out).toMatch(
      /everything is denied/,
    )
    expect(asked).toEqual([{ text: 'grants = []', force: true }])
  })

  it.each([
    ['index.docker.io/team/*', 'docker.io/team/*'],
    ['docker.io/nginx', 'docker.io/library/nginx'],
  ])('may not name images as %s, which would match none', async (name, usual) => {
    const file = fileOf('alias.toml', `[[grants]]\nfrom = "*"\nto = "*"\nallow = ["image:private ${name}"]\n`)
    const { err } = await run(['policy', 'check', file], { socket: join(directory, 'no.sock') })
    expect(err).toContain(`write "image:private ${usual}"`)
  })

  it('is checked without an agent, with the place of each mistake', async () => {
    const socket = join(directory, 'no.sock')
    expect(await run(['policy', 'check', fileOf('good.toml', NEW)], { socket })).toMatchObject({ status: 0, err: '' })
    const bad = fileOf('bad.toml', `${NEW}\n[[grants]]\nfrom = "web"\nto = "*"\nallow = ["fly"]\n`)
    const { status, err, out } = await run(['policy', 'check', bad], { socket })
    expect([status, out]).toEqual([2, ''])
    expect(err).toMatch(/bad\.toml: line 7: grants\[1\]\.from: "web" is not a selector/)
    expect(err).toMatch(/bad\.toml: line 9: grants\[1\]\.allow\[0\]: "fly" is not a verb/)
    const json = await run(['policy', 'check', bad, '--json'], { socket })
    expect(json.status).toBe(2)
    expect(JSON.parse(json.out).mistakes).toHaveLength(2)
    expect(await run(['policy', 'check', '-'], { socket, input: 'grants = 3' })).toMatchObject({
      status: 2,
      err: expect.stringMatching(/standard input: grants: must be a list/),
    })
  })

  it('is not set with a mistake in it', async () => {
    const setPolicy = () => {
      throw new Error('asked')
    }
    const { status, err } = await ask(['policy', 'set', fileOf('bad.toml', '[[grants]]\nfrom = "*"\n')], { setPolicy })
    expect(status).toBe(2)
    expect(err).toMatch(/grants\[0\]\.to: is missing/)
  })

  it('explains: 0 with the rule when it is allowed, 4 with what is missing when not', async () => {
    const yes = await ask(['policy', 'explain', 'pear', 'apple', 'content:fetch'])
    expect(yes).toEqual({
      status: 0,
      err: '',
      out: 'Allowed  pear -> apple: content:fetch in home\n  by grant 1: * -> *: content:fetch, content:publish\n',
    })
    const no = await ask(['policy', 'explain', 'pear', 'apple', 'service:connect', 'db'])
    expect(no).toEqual({
      status: 4,
      err: '',
      out: 'Denied  pear -> apple: service:connect db in home\n  no grant gives service:connect db\n',
    })
    const json = await ask(['policy', 'explain', 'pear', 'apple', 'api:read', '--json'])
    expect([json.status, JSON.parse(json.out).allowed]).toEqual([4, false])
  })
})

describe('agent audit', () => {
  it('prints a line an event, as JSON for scripts', async () => {
    expect((await ask(['audit'])).out.split('\n')).toEqual([
      '2026-01-01 00:00:00Z  network.created       in home',
      '2026-01-01 00:00:01Z  member.joined         pear (12D3KooW…iLiFq7q) in home',
      '2026-01-01 00:01:00Z  peer.refused          12D3KooW…kx6nXTN: no network is shared, repeated 7 times in the minute before',
      '',
    ])
    const { out } = await ask(['audit', '--json'])
    expect(
      out
        .trim()
        .split('\n')
        .map((line) => JSON.parse(line)),
    ).toEqual(auditLog)
    expect((await ask(['audit'], {}, { columns: 100 })).out).toContain('\x1b[33mpeer.refused')
  })

  it('passes on how much, and whether to go on', async () => {
    const asked: unknown[] = []
    const audit: FakeMembership['audit'] = async function* (request) {
      asked.push(request)
      yield* [] as AuditEntry[]
    }
    expect((await ask(['audit', '--follow', '-n', '3'], { audit })).out).toMatch(/No events yet/)
    await ask(['audit'], { audit })
    expect(asked).toMatchObject([
      { follow: true, last: 3 },
      { follow: false, last: 50 },
    ])
  })

  it('names who did what', async () => {
    const audit = async function* () {
      yield { at: '2026-01-01T00:00:00.000Z', event: 'policy.changed', network: 'home', version: 3, by: 'apple' }
      yield {
        at: '2026-01-01T00:00:00.000Z',
        event: 'access.refused',
        name: 'pear',
        rule: 'x',
        address: '/ip4/192.0.2.1',
        count: 1,
      }
    }
    expect((await ask(['audit'], { audit })).out).toBe(
      `2026-01-01 00:00:00Z  policy.changed        in home: version 3, by apple
2026-01-01 00:00:00Z  access.refused        pear: rule x, from /ip4/192.0.2.1, repeated once in the minute before
`,
    )
  })
})
