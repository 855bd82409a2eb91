/**
 * The invariant of protocols/membership/spec.md, "Labels", over any sequence of actions by the root and two delegates that only sometimes hear from
 * each other, and by a member that keeps every certificate: on each node, a label has no value but the one from the latest change it has heard of.
 */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { type Chain, judgeChain } from '../../../../protocols/membership/certificate.ts'
import { issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, letIn, makeFounder, makeHome, NOW } from './homes.ts'

const ROOT = 0
const FIRST = { role: 'admin', zone: 'a' }
const OFTEN = ['label', 'renew', 'tell'] as const
const RARE = ['invite', 'reuse', 'announce', 'revoke', 'narrow', 'wait', 'repeat'] as const

const steps = fc.record({
  action: fc.constantFrom(...OFTEN, ...OFTEN, ...OFTEN, 'label', ...RARE),
  /** The root or a delegate. */
  by: fc.nat(2),
  /** Chooses a certificate, a listener or a time. */
  pick: fc.nat(11),
  label: fc.constantFrom('role', 'zone', 'room'),
  value: fc.constantFrom(null, null, 'admin', 'a'),
})
type Step = typeof steps extends fc.Arbitrary<infer One> ? One : never
type Change = Pick<Step, 'by' | 'label' | 'value'>
/** The root's ending of a delegate, which spares the changes that the root had heard of. */
type Ending = { of: number; spares: ReadonlySet<Change | Ending> }

function makeNetwork() {
  const key = makeKey().publicKey
  const root = makeFounder()
  const { clock } = root
  const delegate = (days: number) => {
    const seen: { chain?: Chain } = {}
    const memberOf = (one: Uint8Array) =>
      one === key && seen.chain ? { ...seen.chain.statement, chain: seen.chain } : undefined
    const home = makeHome({ clock, roll: { holdersOf: () => [], memberOf } })
    const net = letIn(root, home)
    const wish = { may: ['issue', 'revoke'] as const, notAfter: NOW + days * DAY }
    net.takeDelegation(root.issuer.delegate(root.net, home.key.publicKey, wish).bytes)
    return { ...home, net, seen }
  }
  const nodes = [{ ...root, seen: {} as { chain?: Chain } }, delegate(30), delegate(60)].map((node) => ({
    ...node,
    heard: new Set<Change | Ending>(),
  }))
  const chains = [root.issuer.issue(root.net, { subject: key, name: 'web', labels: FIRST })]
  return { key, clock, nodes, chains, changes: [] as Change[], state: { isUndisturbed: true } }
}
type Network = ReturnType<typeof makeNetwork>
type Node = Network['nodes'][number]

function validAt({ net: { network, revocations } }: Node, { key, chains, clock }: Network): Chain[] {
  return chains.filter((one) => 'member' in judgeChain(one, { network, subject: key, now: clock.at, revocations }))
}

function tell(from: Node, to: Node): void {
  for (const { bytes } of from.net.revocations.list()) to.net.takeRevocation(bytes)
  for (const one of from.heard) to.heard.add(one)
}

function act(network: Network, { action, by, pick, label, value }: Step): void {
  const { key, clock, nodes, chains, changes, state } = network
  const [root, node] = [nodes[ROOT], nodes[by]] as [Node, Node]
  const { issuer, net } = node
  const valid = validAt(node, network)
  const shown = valid[pick % valid.length]
  const changed = (chain: Chain) => {
    const change = { by, label, value }
    chains.push(chain)
    changes.push(change)
    node.heard.add(change)
  }
  if (action === 'tell') tell(node, nodes[(by + 1 + (pick % 2)) % 3] as Node)
  if (shown === undefined) return
  if (action === 'label') changed(issuer.relabel(net, { key, name: 'web', chain: shown }, { [label]: value }))
  if (action === 'renew') chains.push(...[issuer.renew(net, key, shown)].filter((one) => 'statement' in one))
  if (action === 'reuse') chains.push(issuer.reissue(net, key, () => ({ name: 'web', labels: FIRST })))
  if (action === 'announce') node.seen.chain = shown
  // The remaining actions may cost the member labels that no change names.
  if (!['invite', 'revoke', 'narrow', 'wait', 'repeat'].includes(action)) return
  state.isUndisturbed = false
  if (action === 'wait') clock.at += pick * 3 * DAY
  // Only the root is sure to be allowed to state what it gives.
  if (action === 'invite' && by === ROOT && value !== null)
    changed(issuer.issue(net, { subject: key, name: 'web', labels: { [label]: value } }))
  const way = net.can('revoke')
  if (action === 'repeat' && way) {
    // An older agent states all the labels that it believes the member has.
    const fields = { network: net.network, key, scope: 'labels' as const, labels: FIRST, issued: clock.at }
    net.takeRevocation(issueRevocation(fields, way.signer, way.delegation).bytes)
  }
  if (by === ROOT || (action !== 'revoke' && action !== 'narrow')) return
  const keeps = validAt(root, network).filter((_, nth) => nth % 3 === pick % 3)
  const narrower = { may: ['issue'] as const, notAfter: clock.at + DAY, keeps }
  if (action === 'narrow') root.issuer.delegate(root.net, node.key.publicKey, narrower)
  else root.issuer.revoke(root.net, { key: node.key.publicKey, scope: 'member', keeps })
  root.heard.add({ of: by, spares: new Set(root.heard) })
}

function check(network: Network, node: Node): void {
  const { key, changes, state } = network
  const endings = [...node.heard].filter((one) => 'of' in one)
  const counts = (change: Change) =>
    node.heard.has(change) && endings.every(({ of, spares }) => of !== change.by || spares.has(change))
  const latest = new Map(changes.filter(counts).map(({ label, value }) => [label, value]))
  for (const { statement } of validAt(node, network)) {
    const labels = node.net.labelsOf({ key, name: undefined, labels: statement.labels })
    for (const [label, value] of latest)
      expect(state.isUndisturbed ? [value] : [value, null], label).toContain(labels[label] ?? null)
  }
}

function play(sequence: readonly Step[]): void {
  const network = makeNetwork()
  const { nodes, clock } = network
  for (const step of sequence) {
    clock.at += 3_600_000
    try {
      act(network, step)
    } catch (error) {
      if (!(error instanceof AgentError)) throw error
    }
    for (const node of nodes) check(network, node)
  }
  for (const from of nodes) for (const to of nodes) tell(from, to)
  for (const node of nodes) check(network, node)
}

function step(action: Step['action'], by: number, rest: Partial<Step> = {}): Step {
  return { action, by, pick: 0, label: 'role', value: null, ...rest }
}

it.each<[string, Step[]]>([
  [
    'a new value ends one that the issuer has lost sight of',
    [
      step('label', ROOT, { label: 'room', value: 'admin' }),
      step('renew', 1),
      step('renew', ROOT, { pick: 2 }),
      step('label', ROOT, { label: 'room', value: 'a' }),
    ],
  ],
  ['two removals that cross both hold', [step('label', ROOT), step('label', 1, { label: 'zone' })]],
  ['an older agent does not undo a removal', [step('label', ROOT), step('repeat', 1)]],
  [
    'ending a delegate does not undo a removal that the root has not heard of',
    [
      step('label', 1, { value: 'admin' }),
      step('label', 2),
      step('label', 1, { label: 'room', value: 'a' }),
      step('tell', 1, { pick: 1 }),
      step('revoke', 1),
    ],
  ],
])('%s', (_, sequence) => play(sequence))

it('holds after any sequence', async () => {
  await fc.assert(fc.property(fc.array(steps, { minLength: 4, maxLength: 16, size: 'max' }), play), { numRuns: 40 })
})
