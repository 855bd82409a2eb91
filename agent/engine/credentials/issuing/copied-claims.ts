/** What a member's next certificate takes from those that it holds, and which delegates it then depends on. */

import { hexOf } from '../../../../protocols/hex.ts'
import type { Chain, Member, Renewed } from '../../../../protocols/membership/certificate.ts'
import { type Labels, mergeLabels } from '../../../../protocols/membership/labels.ts'
import { mayLabel } from '../../../../protocols/membership/name-changes.ts'
import { invitedAs } from '../../../../protocols/membership/name-origin.ts'
import { LABELS_MAX } from '../../../../protocols/membership/words.ts'
import type { Membership } from '../membership.ts'
import type { Dated } from './issued-certificates.ts'

/** A certificate that a member holds, with its claims. */
export type Held = Dated & Pick<Member, 'chain'> & { readonly isOwed: boolean }

/** The labels that no statement has removed. What a statement adds is never copied into a certificate, where it would outlive its signer. */
export function remaining(membership: Membership, key: Uint8Array, labels: Labels, name: string): Labels {
  const effective = membership.labelsOf({ key, name, labels })
  return Object.fromEntries(Object.entries(labels).filter(([label, value]) => effective[label] === value))
}

/**
 * The labels for a member's next certificate: those of its newest, and of one that it is still owed. Neither replaces the other, since each may
 * have been issued without knowledge of the other. A delegate's label does not move to a `name` that it may not assign.
 */
export function copied(membership: Membership, key: Uint8Array, held: readonly Held[], name?: string): Labels {
  const fitting = held.filter(({ chain }) => name === undefined || mayLabel(chain, name))
  const isAllowed = (label: string, value: string) => fitting.some((one) => one.labels[label] === value)
  const newest = held.find(({ isOwed }) => !isOwed)
  const labels = new Map<string, string>()
  for (const one of held.filter((one) => one.isOwed || one === newest))
    for (const [label, value] of Object.entries(remaining(membership, key, one.labels, one.chain.statement.name)))
      if (!labels.has(label) && labels.size < LABELS_MAX && isAllowed(label, value)) labels.set(label, value)
  return Object.fromEntries(labels)
}

/** The pattern within which the member chose the name; undefined if it was assigned. A name that nothing vouches for counts as chosen. */
export function originOf(
  wanted: { name: string; invitedAs?: string | undefined },
  held: readonly Held[],
  originIn: (chain: Chain) => string | undefined,
): string | undefined {
  const naming = namingOf(wanted.name, held)
  if (naming !== undefined) return originIn(naming.chain)
  return wanted.invitedAs ?? (held.length > 0 ? '*' : undefined)
}

/** The certificate that says who chose the name. Only the root key confirms a name, so its word comes first. */
function namingOf(name: string, held: readonly Held[]): Held | undefined {
  const named = held.filter(({ chain }) => chain.statement.name === name)
  const [newest, roots] = [named[0], named.find(({ chain }) => chain.delegation === undefined)]
  return newest && roots && invitedAs(newest.chain.statement) !== invitedAs(roots.chain.statement) ? roots : newest
}

/** The delegates behind a member's first certificate in `held`, and behind the first one that has each wanted claim. */
export function vouchersFor(
  { revocations }: Membership,
  { name, labels }: Pick<Member, 'name' | 'labels'>,
  held: readonly Held[],
): Renewed[] {
  const sources = [
    held[0],
    held.find((one) => one.name === name),
    namingOf(name, held),
    // In a rename, the grants come from the name that is replaced.
    held[0] && namingOf(held[0].name, held),
    ...Object.entries(labels).flatMap(([label, value]) => {
      const having = held.filter((one) => one.labels[label] === value)
      // The second is why `copied` lets the label go to this name.
      return [having[0], having.find(({ chain }) => mayLabel(chain, name))]
    }),
  ]
  const all = sources.flatMap((one) => (one ? revocations.renewedBy(one.chain) : []))
  return [...new Map(all.map((one) => [`${hexOf(one.issuer)} ${one.issued} ${one.delegated}`, one])).values()]
}

/** What the root key's statements give, even if a delegate's hide it for now. */
export function statedByRoot({ revocations }: Membership, key: Uint8Array): Labels {
  const own = revocations.statedFor(key).filter(({ delegation }) => delegation === undefined)
  return mergeLabels(own.map(({ statement: { labels = {}, ends } }) => ({ labels, ends, isGranting: true })))({})
}
