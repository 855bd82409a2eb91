/** Who may do what: decisions with their reason, and policies as people write them. */
import { readFileSync } from 'node:fs'
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { WireError } from '../../../protocols/error.ts'
import { endorse } from '../../../protocols/membership/certificate.ts'
import {
  comparePolicies,
  DEFAULT_GRANTS,
  DELEGATED_VPN_VERBS_MAX,
  decide,
  decodePolicy,
  type Grant,
  grantsOf,
  implies,
  issuePolicy,
  overlaps,
  rulesOf,
  selectorFault,
  verbFault,
} from '../../../protocols/membership/policy.ts'
import { formatPolicy, parseFormatted, parsePolicy } from '../../../protocols/membership/policy-text.ts'
import { Revocations } from '../../../protocols/membership/revocation.ts'
import { stopwatch } from '../../support/waiting.ts'
import { makeKey, NOW, TestNetwork } from './people.ts'

const vectors = JSON.parse(readFileSync('protocols/membership/vectors.json', 'utf8')) as {
  verbs: { grant: string; verb: string; allowed: boolean }[]
  denials: { grants: Grant[]; requests: { peerId: string; verb: string; allowed: boolean; early: boolean }[] }[]
}
const web = { name: 'web1', labels: { zone: 'a' } }
const db = { name: 'db1', labels: { zone: 'b', role: 'db' } }
const grants: Grant[] = [
  { from: 'label:zone=a', to: 'name:db*', allow: ['service:connect pg', 'service:connect redis'] },
  { from: 'name:web1', to: '*', allow: ['service:connect *'] },
  { from: '*', to: '*', allow: ['content:fetch'] },
  { from: 'key:of-a-later-version', to: '*', allow: ['volume:mount x'] },
]

describe('decisions', () => {
  it.each([
    ['service:connect pg', web, db, 0],
    ['service:connect http', web, db, 1],
    ['content:fetch', db, web, 2],
    ['service:connect pg', db, web, undefined],
    ['content:publish', web, db, undefined],
    ['content:sign', web, db, undefined],
    ['service:offer pg', web, db, undefined],
    ['volume:mount x', web, db, undefined],
    ['service:connect *', web, db, undefined],
    ['service:connect', web, db, undefined],
    ['', web, db, undefined],
  ])('%s', (verb, from, to, index) => {
    const decision = decide({ grants }, from, to, verb)
    expect(decision.allowed ? decision.rule.index : undefined).toBe(index)
  })

  it('make an exception from at most eight denials, not counting repeats', () => {
    const isAllowed = (lasts: number[]) => {
      const allow = ['net:connect tcp/22', ...lasts.map((last) => `denynet:connect tcp/1-${last}`)]
      return decide({ grants: [{ from: '*', to: '*', allow }] }, web, db, 'net:connect tcp/22').allowed
    }
    const eight = Array.from({ length: 8 }, (_, nth) => 100 + nth)
    expect([eight, [...eight, ...eight], [...eight, 200]].map(isAllowed)).toEqual([true, true, false])
  })

  it('are not made by a delegate’s policy with too many ports, which the root may sign', () => {
    const [network, key] = [new TestNetwork(), makeKey()]
    const delegation = network.delegate(key.publicKey, { may: ['policy'] })
    const grants = Array.from({ length: DELEGATED_VPN_VERBS_MAX + 1 }, (_, nth) => ({
      from: '*',
      to: '*',
      allow: [`net:connect tcp/${nth + 1}`],
    }))
    const fields = { network: network.id, version: 1, grants, issued: NOW }
    const read = ({ bytes }: { bytes: Uint8Array }) => decodePolicy(bytes, network.id, network.revocations)
    expect(() => issuePolicy(fields, key, delegation)).toThrow('only the root key')
    expect(() => read(endorse(issuePolicy(fields, key).statement, delegation))).toThrow('only the root key')
    read(issuePolicy(fields, network.root))
    read(issuePolicy({ ...fields, grants: grants.slice(1) }, key, delegation))
  })

  it('name the rule as people write it', () => {
    const decision = decide({ grants }, web, db, 'service:connect pg')
    const text = 'label:zone=a -> name:db*: service:connect pg, service:connect redis'
    expect(decision).toEqual({ allowed: true, rule: { index: 0, text } })
  })

  it('say what is missing, and the nearest grant', () => {
    const missing = (verb: string, from = db, to = web) => {
      const decision = decide({ grants }, from, to, verb)
      return decision.allowed ? '' : decision.missing
    }
    expect(missing('service:connect pg')).toBe(
      'no grant gives service:connect pg from db1 (zone=b, role=db) to web1 (zone=a); the nearest, ' +
        '"label:zone=a -> name:db*: service:connect pg, service:connect redis", is from label:zone=a',
    )
    expect(missing('api:admin')).toContain('"* -> *: content:fetch" does not name it')
    expect(missing('fly')).toContain('"fly" is not a verb; the verbs are content:fetch')
    expect(decide(undefined, web, db, 'content:fetch')).toMatchObject({
      missing: expect.stringContaining('not received'),
    })
    expect(decide({ grants: [] }, web, db, 'content:fetch')).toMatchObject({ allowed: false })
  })

  it('of a new network allow everything except private images', () => {
    const allowed = [
      'content:fetch',
      'content:publish',
      'content:sign',
      'service:connect x',
      'service:offer x',
      'image:pull team/app',
      'image:push app',
      'image:private docker.io/library/app',
    ].filter((verb) => decide({ grants: [...DEFAULT_GRANTS] }, web, db, verb).allowed)
    expect(allowed).toEqual([
      'content:fetch',
      'content:publish',
      'content:sign',
      'service:connect x',
      'service:offer x',
      'image:pull team/app',
      'image:push app',
    ])
  })

  it.each([
    ['image:push team/*', 'image:push team/app', true],
    ['image:push team/*', 'image:push team/app/deep', true],
    ['image:push team/*', 'image:push team', false],
    ['image:push team/*', 'image:push teams/app', false],
    ['image:push team/*', 'image:pull team/app', false],
    ['image:push team/app', 'image:push team/app', true],
    ['image:push team/app', 'image:push team/app2', false],
    ['image:push *', 'image:push docker.io/library/app', true],
    ['image:push *', 'image:push team/*', false],
    ['image:push *', 'image:push Team/app', false],
    ['image:push *', `image:push ${'a/'.repeat(119)}a`, true],
    ['image:push *', `image:push ${'a/'.repeat(120)}a`, false],
    ['service:connect web*', 'service:connect web1', false],
  ])('by %s: %s is %s', (granted, asked, isAllowed) => {
    const all = [{ from: '*', to: '*', allow: [granted] }]
    expect(decide({ grants: all }, web, db, asked).allowed).toBe(isAllowed)
  })

  it.each(vectors.verbs)('vector: $grant and $verb', ({ grant, verb, allowed }) => {
    expect(decide({ grants: [{ from: '*', to: '*', allow: [grant] }] }, web, db, verb).allowed).toBe(allowed)
  })

  it.each(vectors.denials)('vector: denials %#', ({ grants, requests }) => {
    expect(grantsOf(rulesOf(grants))).toEqual(grants)
    const understood = grants.map((one) => ({ ...one, allow: one.allow.filter((verb) => !verbFault(verb)) }))
    for (const { peerId, verb, allowed, early } of requests) {
      expect(decide({ grants }, { ...web, peerId }, db, verb).allowed).toBe(allowed)
      expect(decide({ grants: understood }, web, db, verb).allowed).toBe(early)
    }
  })

  it('do not take inherited fields for labels', () => {
    const all = [{ from: 'label:constructor=x', to: '*', allow: ['api:admin'] }]
    expect(decide({ grants: all }, web, db, 'api:admin').allowed).toBe(false)
  })

  it('only widen when a grant is added, wherever', async () => {
    const selector = fc.constantFrom('*', 'name:web1', 'name:db*', 'label:zone=a', 'label:role=db', 'x:y')
    const verbs = ['content:fetch', 'api:read', 'service:connect pg', 'service:connect *'] as const
    const grant = fc.record({ from: selector, to: selector, allow: fc.subarray([...verbs], { minLength: 1 }) })
    await fc.assert(
      fc.property(
        fc.array(grant, { maxLength: 5 }),
        grant,
        fc.nat(5),
        fc.constantFrom(...verbs),
        (some, added, at, verb) => {
          const before = decide({ grants: some }, web, db, verb).allowed
          expect(decide({ grants: some.toSpliced(at, 0, added) }, web, db, verb).allowed || !before).toBe(true)
        },
      ),
    )
  })
})

describe('policies', () => {
  const network = new TestNetwork()
  const revocations = network.revocations
  const policy = (version: number, by = network.root, delegation?: ReturnType<TestNetwork['delegate']>, issued = NOW) =>
    issuePolicy({ network: network.id, version, grants, issued }, by, delegation)

  it('are replaced by the later one, and never by one of another network or by altered bytes', async () => {
    const [old, next] = [policy(2), policy(1, network.root, undefined, NOW + 1)]
    expect(comparePolicies(next, old)).toBeGreaterThan(0)
    expect(comparePolicies(old, decodePolicy(old.bytes, network.id, revocations))).toBe(0)
    expect(() => decodePolicy(old.bytes, new TestNetwork().id, revocations)).toThrow(WireError)
    await fc.assert(
      fc.property(fc.nat(old.bytes.byteLength * 8 - 1), (bit) => {
        const altered = Uint8Array.from(old.bytes)
        altered[bit >> 3] = (altered[bit >> 3] ?? 0) ^ (1 << (bit & 7))
        expect(() => decodePolicy(altered, network.id, revocations)).toThrow(WireError)
      }),
      { numRuns: 200 },
    )
  })

  it('of a delegate cannot be dated so that the root has no later one', () => {
    const admin = makeKey()
    const delegation = network.delegate(admin.publicKey, { may: ['policy'] })
    const read = (issued: number) => () =>
      decodePolicy(policy(Number.MAX_SAFE_INTEGER, admin, delegation, issued).bytes, network.id, revocations)
    expect(read(delegation.notAfter)).toThrow('outside the validity period')
    const last = read(delegation.notAfter - 1)()
    expect(comparePolicies(policy(1, network.root, undefined, delegation.notAfter), last)).toBeGreaterThan(0)
  })

  it('of a delegate need the right, and fall with their issuer', () => {
    const admin = makeKey()
    const signed = policy(3, admin, network.delegate(admin.publicKey, { may: ['policy'] }))
    expect(decodePolicy(signed.bytes, network.id, revocations).statement.version).toBe(3)
    const unentitled = policy(3, admin, network.delegate(admin.publicKey, { may: ['issue'] }))
    expect(() => decodePolicy(unentitled.bytes, network.id, revocations)).toThrow('no right to policy')
    const own = new TestNetwork()
    own.revoke(admin.publicKey, { scope: 'issuer' })
    const theirs = issuePolicy(
      { network: own.id, version: 1, grants, issued: NOW },
      admin,
      own.delegate(admin.publicKey, { may: ['policy'] }),
    )
    expect(() => decodePolicy(theirs.bytes, own.id, own.revocations)).toThrow('its issuer was revoked')
    expect(decodePolicy(theirs.bytes, own.id, new Revocations(own.id)).statement.version).toBe(1)
  })
})

describe('policies as people write them', () => {
  it('are read as TOML and as JSON, and written so that they can be read', () => {
    const toml = '# mine\n[[grants]]\nfrom = "*"\nto = "name:web1"\nallow = ["service:connect web", "content:fetch"]\n'
    const expected = [{ from: '*', to: 'name:web1', allow: ['service:connect web', 'content:fetch'] }]
    expect(parsePolicy(toml)).toEqual(expected)
    expect(parsePolicy(JSON.stringify({ grants: expected }))).toEqual(expected)
    expect(parsePolicy(formatPolicy(expected))).toEqual(expected)
    expect(() => parsePolicy('')).toThrow('empty or cut off')
    expect(parsePolicy(formatPolicy([]))).toEqual([])
    expect(parsePolicy(formatPolicy([]) + formatPolicy(expected))).toEqual(expected)
  })

  it.each([
    ['[[grants]]\nfrom = "*"\nto = "*"\nallow = ["fly"]', 'line 4: grants[0].allow[0]: "fly" is not a verb'],
    [
      '\n\n[[grants]]\nfrom = "web"\nto = "*"\nallow = ["api:read"]',
      'line 4: grants[0].from: "web" is not a selector; did you mean "name:web"?',
    ],
    ['[[grants]]\nto = "*"\nallow = ["api:read"]', 'grants[0].from: is missing'],
    [
      '[[grants]]\nfrom = "*"\nto = 1\nallow = "api:read"',
      'grants[0].to: must be a string\nline 4: grants[0].allow: must be a list',
    ],
    ['[[grants]]\nfrom = "*"\nto = "*"\nallow = ["service:connect"]', 'takes the name of one service'],
    [`[[grants]]\nfrom = "*"\nto = "*"\nallow = ["image:push ${'a'.repeat(65)}"]`, 'names more than 64 characters'],
    ['[[grants]]\nfrom = "*"\nto = "*"\nports = []\nallow = ["api:read"]', 'grants[0].ports: is not a grant field'],
    ['[[grants]]\nfrom = "name:pi"\nto = "*"\ndeny = ["content:sign"]', 'a denial takes * or peer:PEER_ID'],
    ['[[grant]]\nfrom = "*"', '"grant" is not a policy field'],
    ['grants = 1', 'grants: must be a list'],
    ['[[grants]\n', 'line 1, column'],
    ['{"grants": [{', 'not JSON'],
    ['{"grants": ["x"]}', 'grants[0]: must be a table'],
  ])('say where they are wrong: %j', (text, message) => {
    expect(() => parsePolicy(text)).toThrow(message)
  })

  it('are refused as any other text with a WireError, and what is taken is what was written', async () => {
    await fc.assert(
      fc.property(fc.string({ maxLength: 200 }), (text) => {
        try {
          const read = parsePolicy(text)
          expect(parsePolicy(formatPolicy(read))).toEqual(read)
        } catch (error) {
          expect(error).toBeInstanceOf(WireError)
        }
      }),
      { numRuns: 500 },
    )
  })

  it.each(['*', 'name:web1', 'name:web-*', 'label:zone=a', 'label:a.b=C_1'])('know the selector %s', (selector) => {
    expect(selectorFault(selector)).toBeUndefined()
  })

  it.each(['', 'web', 'name:', 'name:A', 'name:a*b*', 'label:zone', 'label:=a', 'label:zone=', 'label:zone=*', ' *'])(
    'do not know the selector %j',
    (selector) => {
      expect(selectorFault(selector)).toBeDefined()
    },
  )

  it.each([
    'content:fetch',
    'api:admin',
    'service:connect web',
    'service:offer *',
    'image:pull *',
    'image:push a/b_c/*',
  ])('know the verb %s', (verb) => {
    expect(verbFault(verb)).toBeUndefined()
  })

  it.each([
    '',
    'content',
    'content:fetch x',
    'service:connect',
    'service:connect A',
    'service:connect a b',
    'api:*',
    'image:push',
    'image:push A',
    'image:pull a*',
    'image:pull a/**',
  ])('do not know the verb %j', (verb) => {
    expect(verbFault(verb)).toBeDefined()
  })
})

it('a signed policy survives being shown as text, with verbs and selectors that this version does not know', () => {
  const grants = [{ from: 'group:ops', to: '*', allow: ['api:admin', 'x:y'] }]
  expect(parseFormatted(formatPolicy(grants))).toEqual(grants)
})

it('one verb implies another only if nobody can have the first without the second', async () => {
  const [push, pull] = ['image:push pub', 'image:pull secret']
  const side = fc.constantFrom('*', 'name:web1', 'label:zone=b')
  const verbs = fc.subarray([push, pull, 'image:push *', 'image:pull *', 'image:pull pub'])
  const rule = fc.record({ from: side, to: side, allow: verbs, deny: fc.oneof(fc.constant<string[]>([]), verbs) })
  await fc.assert(
    fc.property(
      fc.array(rule, { maxLength: 4 }),
      fc.constantFrom(web, db),
      fc.constantFrom(web, db),
      (rules, from, to) => {
        const policy = { grants: grantsOf(rules) }
        if (implies(policy.grants, push, pull) && decide(policy, from, to, push).allowed)
          expect(decide(policy, from, to, pull).allowed).toBe(true)
      },
    ),
    { numRuns: 1_000 },
  )
  expect(implies(DEFAULT_GRANTS, push, pull)).toBe(true)
  expect(implies([{ from: 'name:web1', to: '*', allow: [push] }], push, pull)).toBe(false)
})

it('guards exactly the verbs that overlap a denial, in linear time', async () => {
  const names = ['*', 'a', 'a/*', 'a/b', 'a/b/*', 'ab', 'b/*']
  const others = ['image:push *', 'api:read', 'net:connect tcp/22', 'net:connect tcp/*', 'route:use *']
  const verbs = fc.subarray([...names.map((name) => `image:pull ${name}`), ...others])
  await fc.assert(
    fc.property(verbs, verbs, (allow, deny) => {
      const written = grantsOf([{ from: '*', to: '*', allow, deny }])[0]?.allow ?? []
      expect(allow.map((verb, at) => written[at] !== verb)).toEqual(
        allow.map((verb) => deny.some((one) => overlaps(one, verb))),
      )
    }),
  )
  const many = (prefix: string) => Array.from({ length: 10_000 }, (_, nth) => `image:pull ${prefix}${nth}`)
  const elapsedMs = stopwatch()
  grantsOf([{ from: '*', to: '*', allow: many('a'), deny: many('b') }])
  expect(elapsedMs()).toBeLessThan(3_000)
})

it.each(['guardeddenyapi:admin', 'guardedguardedapi:admin', 'rangedguardedapi:admin'])(
  'the unknown verb %s gains no meaning by being shown as text',
  (verb) => {
    const grants = [{ from: '*', to: '*', allow: [verb] }]
    expect(parseFormatted(formatPolicy(grants))).toEqual(grants)
  },
)

it('counts the tables of a policy file before it builds any, but not the brackets in its text', () => {
  const many = '{999=1},'.repeat(5_000)
  for (const text of [`a=[${many}]`, `a=['''x'y"''',${many}]`, `a=["#",${many}]`, `${'999.'.repeat(5_000)}a=1`])
    expect(() => parsePolicy(text)).toThrow('too many tables')
  expect(() => parsePolicy(Array.from({ length: 5_000 }, (_, nth) => `${nth}=0`).join('\n'))).toThrow('too many')
  expect(() => parsePolicy(`a=[${'0,'.repeat(90_000)}]`)).toThrow('too many')
  expect(() => parsePolicy(`{${Array.from({ length: 5_000 }, (_, nth) => `"${nth}":0`).join()}}`)).toThrow('too many')
  expect(parsePolicy(`grants = [] # ${many}`)).toEqual([])
})
