/**
 * What holds after any sequence of actions by the root, two delegates and two members that keep every certificate and present whichever suits them:
 *
 * 1. Only an invitation, a label change or a rename gives a member a name or label. In particular, no renewal, narrowing, revocation or expiry does.
 * 2. An invitation never gives a second name to a member that the issuer knows.
 * 3. Once the delegates are revoked, nothing is left but what the root itself gave.
 */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { type Chain, judgeChain } from '../../../../protocols/membership/certificate.ts'
import { DEFAULT_GRANTS } from '../../../../protocols/membership/policy.ts'
import { issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, letIn, makeFounder, makeHome, NOW } from './homes.ts'

const GIVING = ['invite', 'label', 'rename'] as const
const OTHERS = ['renew', 'announce', 'narrow', 'revoke', 'backdate', 'policy', 'wait'] as const
const ROOT = 0

const steps = fc.record({
  action: fc.constantFrom(...GIVING, 'label', 'renew', ...OTHERS),
  /** The root or a delegate. */
  by: fc.nat(2),
  member: fc.nat(1),
  /** Chooses a certificate, a name or limits. */
  pick: fc.nat(7),
  labels: fc.constantFrom<Record<string, string>>(
    {},
    { role: 'admin' },
    { role: 'guest' },
    { role: 'admin', zone: 'a' },
    { zone: 'a' },
  ),
})
type Step = typeof steps extends fc.Arbitrary<infer One> ? One : never
type Person = {
  key: Uint8Array
  chains: Chain[]
  announced?: Chain | undefined
  fromRoot: Set<string>
  renamed?: string
}

function makeNetwork() {
  const people: Person[] = [0, 1].map(() => ({ key: makeKey().publicKey, chains: [], fromRoot: new Set() }))
  const isValid = (chain: Chain) =>
    'member' in judgeChain(chain, { network, subject: chain.statement.subject, now: clock.at, revocations })
  const memberOf = (key: Uint8Array) => {
    const chain = people.find((one) => sameBytes(one.key, key))?.announced
    return chain && isValid(chain) ? { ...chain.statement, chain } : undefined
  }
  const roll = { holdersOf: () => [], memberOf }
  const root = makeFounder({ roll })
  const { clock } = root
  const { network, revocations } = root.net
  const may = ['issue', 'revoke', 'policy'] as const
  const delegates = [30, 60].map((days) => {
    const home = makeHome({ clock, roll })
    const net = letIn(root, home)
    const first = root.issuer.delegate(root.net, home.key.publicKey, { may, notAfter: NOW + days * DAY })
    net.takeDelegation(first.bytes)
    home.issuer.removals.follow(net, home.log)
    return { ...home, net, first }
  })
  const nodes = [root, ...delegates]
  const sync = () => {
    for (const from of nodes)
      for (const { net } of nodes) {
        for (const { bytes } of from.net.revocations.list()) net.takeRevocation(bytes)
        if (from.net.policy) net.takePolicy(from.net.policy.bytes)
      }
  }
  /** Every name and label that the member can prove. */
  const claims = ({ key, chains }: Person) =>
    new Set(
      chains
        .filter(isValid)
        .flatMap(({ statement: { name, labels } }) => [
          `name:${name}`,
          ...pairs(root.net.labelsOf({ key, name: undefined, labels })),
        ]),
    )
  return { root, delegates, nodes, people, isValid, sync, claims }
}

function pairs(labels: Readonly<Record<string, string>>): string[] {
  return Object.entries(labels).map(([label, value]) => `${label}=${value}`)
}

function act({ root, delegates, nodes, people, isValid }: ReturnType<typeof makeNetwork>, step: Step): void {
  const { action, by, pick, labels } = step
  const { issuer, net } = nodes[by] ?? root
  const [delegate, other] = (by === 2 ? delegates.toReversed() : delegates) as [
    (typeof delegates)[0],
    (typeof delegates)[0],
  ]
  const person = people[step.member] as Person
  const { key, chains } = person
  const valid = chains.filter(isValid)
  const shown = valid[pick % valid.length]
  const wished = `m${step.member}-${pick}`
  const receive = (chain: Chain, ...given: string[]) => {
    chains.push(chain)
    if (pick % 2 === 0) person.announced = chain
    if (by === ROOT) for (const claim of given) person.fromRoot.add(claim)
  }
  if (action === 'invite') {
    const name = issuer.nameFor(net, key, wished)
    // If the wished name is used up, the issuer makes another. Only one that it merely kept is not its own choice.
    const isChosen = name === wished || !chains.some(({ statement }) => statement.name === name)
    receive(issuer.issue(net, { subject: key, name, labels }), ...(isChosen ? [`name:${name}`] : []), ...pairs(labels))
  } else if (action === 'label' && shown) {
    const member = { key, name: shown.statement.name, chain: shown }
    receive(issuer.relabel(net, member, { ...(pick < 4 && { role: null, zone: null }), ...labels }), ...pairs(labels))
  } else if (action === 'rename' && shown) {
    receive(issuer.rename(net, { key, chain: shown }, wished), `name:${wished}`)
    person.renamed = `name:${wished}`
  } else if (action === 'renew' && shown) {
    const chain = issuer.renew(net, key, shown)
    if (!('fault' in chain)) receive(chain)
  } else if (action === 'announce') person.announced = shown
  else if (action === 'narrow') {
    const keeps = people.flatMap((one) => one.chains.filter(isValid).slice(-1))
    const limits = pick % 2 === 0 ? { labels: { role: ['guest'] } } : {}
    const wish = { may: ['issue', 'revoke'] as const, notAfter: NOW + (29 - pick) * DAY, keeps, ...limits }
    if (wish.notAfter > root.clock.at)
      delegate.net.takeDelegation(root.issuer.delegate(root.net, delegate.key.publicKey, wish).bytes)
  } else if (action === 'revoke') root.issuer.revoke(root.net, { key: delegate.key.publicKey, scope: 'member' })
  else if (action === 'backdate') {
    const fields = { network: net.network, key: other.key.publicKey, scope: 'member' as const, issued: NOW }
    root.net.takeRevocation(issueRevocation(fields, delegate.key, delegate.first).bytes)
  } else if (action === 'policy') delegate.issuer.setPolicy(delegate.net, [])
  else if (action === 'wait') root.clock.at += pick * 5 * DAY
}

function play(sequence: readonly Step[]): void {
  const network = makeNetwork()
  const { root, delegates, people, sync, claims } = network
  for (const step of sequence) {
    root.clock.at += 3_600_000
    const before = people.map(claims)
    const wasKnown = people.map(({ announced }) => announced && network.isValid(announced))
    try {
      act(network, step)
    } catch (error) {
      if (!(error instanceof AgentError)) throw error
    }
    sync()
    for (const [nth, person] of people.entries()) {
      const had = before[nth] as Set<string>
      // The certificate of a rename can end with a delegate. The root's next one has that name again.
      const gained = [...claims(person).difference(had)].filter((one) => step.by !== ROOT || one !== person.renamed)
      if (nth !== step.member || !GIVING.some((one) => one === step.action)) expect(gained).toEqual([])
      if (step.action === 'invite' && wasKnown[nth])
        expect(gained.filter((claim) => claim.startsWith('name:'))).toEqual([])
    }
  }
  for (const { key } of delegates) root.issuer.revoke(root.net, { key: key.publicKey, scope: 'member' })
  for (const person of people) expect([...claims(person).difference(person.fromRoot)]).toEqual([])
  expect(root.net.policy?.statement.grants).toEqual(DEFAULT_GRANTS)
}

function step(action: Step['action'], by: number, labels = {}, pick = 0): Step {
  return { action, by, member: 0, pick, labels }
}

const ADMIN = { role: 'admin' }
const DEMOTED = [step('invite', ROOT, ADMIN), step('label', 1, { role: 'guest' })]

it.each<[string, Step[]]>([
  ['narrowing does not adopt a policy', [step('policy', 1), step('narrow', 1)]],
  ['narrowing does not detach a member', [step('invite', 1, ADMIN), step('narrow', 1), step('renew', ROOT)]],
  ['a demotion outlasts its delegate', [...DEMOTED, step('revoke', 1)]],
  [
    'a demotion outlasts narrower limits',
    [step('invite', ROOT, ADMIN), step('label', 1, { zone: 'a' }), step('narrow', 1)],
  ],
  ['a demotion outlasts a backdated revocation of its delegate', [...DEMOTED, step('backdate', 2)]],
  [
    'a rename outlasts a delegate',
    [
      step('invite', ROOT),
      step('invite', 1, { role: 'guest' }),
      step('rename', ROOT, {}, 1),
      step('revoke', 1),
      step('renew', ROOT),
    ],
  ],
  ['a second token does not rename', [step('invite', ROOT), step('invite', 1, {}, 2), step('invite', ROOT, {}, 4)]],
  [
    'a member that goes out with a delegate does not get its former name back',
    [
      step('invite', 1, {}, 1),
      step('invite', 2),
      step('rename', ROOT),
      step('backdate', 1),
      step('invite', ROOT, {}, 1),
    ],
  ],
])('%s', (_, sequence) => play(sequence))

it('holds after any sequence', async () => {
  const first = steps.map((one) => ({ ...one, action: 'invite' as const, member: 0 }))
  const rest = fc.array(
    steps.map((one) => ({ ...one, member: one.pick === 7 ? 1 : 0 })),
    { maxLength: 14, size: 'max' },
  )
  await fc.assert(
    fc.property(first, rest, (one, others) => play([one, ...others])),
    { numRuns: 30 },
  )
})
