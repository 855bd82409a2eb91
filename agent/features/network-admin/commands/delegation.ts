/** Describes what a delegate may do, and what ends with it. */
import { LABELS_MAX } from '../../../../protocols/membership/words.ts'
import { printable } from '../../../base/printable.ts'
import type { LostLabels, Preview, Returning } from '../revocation/schemas.ts'
import type { DelegatedRights } from '../schemas.ts'
import { labelsText } from './labels.ts'
import { endingOf, endingText } from './lifetime.ts'

/** `invite machines to home and revoke members of home`. */
export function rightsText({ may }: Pick<DelegatedRights, 'may'>, network: string): string {
  const words = {
    issue: `invite machines to ${network}`,
    revoke: `revoke members of ${network}`,
    policy: `set the policy of ${network}`,
  }
  const all = may.map((right) => words[right] ?? printable(right))
  return all.length <= 1 ? all.join('') : `${all.slice(0, -1).join(', ')} and ${all.at(-1)}`
}

/** `the names ci-* and the labels role=ci`, or empty if it may assign any. */
export function limitsText({ names, labels }: Pick<DelegatedRights, 'names' | 'labels'>): string {
  const pairs = Object.entries(labels ?? {}).flatMap(([key, values]) => values.map((value) => `${key}=${value}`))
  const limits = [names && `the names ${names.join(', ')}`, labels && `the labels ${pairs.join(', ') || '(none)'}`]
  return printable(limits.filter(Boolean).join(' and '))
}

/** What revoking or narrowing a delegate does to those who are members afterwards. Without `willAsk`, it is too late to prevent it. */
export function previewLines(preview: Preview, network: string, willAsk: boolean): string[] {
  const { returning, regained = [], undoneRemovals = [], gainedLabels, lostLabels, policyEffects } = preview
  const advice = willAsk
    ? 'To keep one out, answer n and run its command first'
    : 'To remove one again, run its command'
  return [
    ...returningLines(returning, network, `These removed machines become members again. ${advice}:`),
    ...regained.map((one) => printable(one)),
    ...gainedLabels.map(({ name, labels }) => printable(`${name} gets back ${labelsText(labels)}`)),
    ...undoneRemovals.flatMap(({ peerId, name, labels }) =>
      [
        `If ${name} has an older certificate, it can use that again, with its ${labels.join(', ')} label. To prevent that:`,
        ...Map.groupBy(labels, (_, nth) => Math.floor(nth / LABELS_MAX))
          .values()
          .map((some) => `    agent member label ${peerId} --remove ${some.join(' --remove ')} --network ${network}`),
      ].map((line) => printable(line)),
    ),
    ...lostLabelsLines(lostLabels),
    ...endedPolicyLines(policyEffects, network, willAsk),
  ]
}

/** Empty if nobody returns. */
export function returningLines(returning: Returning | undefined, network: string, heading: string): string[] {
  if (returning === undefined) return []
  const { members, total } = returning
  return [
    heading,
    ...members.flatMap(({ peerId, name, labels, isDelegate, needsInvitation }) => [
      `  ${printable(name ?? 'an unknown machine')} (${printable(labelsText(labels, 'no known labels'))})${isDelegate ? ', a delegate: its rights, its policy and the members that it let in return too' : ''}`,
      ...(needsInvitation
        ? [
            '    Its certificate ends with the delegate, despite --keep. Unless it has another, it needs a new invitation.',
          ]
        : []),
      `    agent member revoke ${printable(peerId)} --network ${printable(network)}`,
    ]),
    ...(total > members.length ? [`  and ${total - members.length} more`] : []),
  ]
}

/** Empty if no member loses a label. */
function lostLabelsLines(lost: LostLabels): string[] {
  if (lost.length === 0) return []
  return [
    ...lost.map(({ name, labels }) => printable(`${name} loses ${labelsText(labels)}`)),
    'Grants for these labels stop applying. To give one back afterwards: agent member label MEMBER KEY=VALUE',
  ]
}

/** Empty if the policy stays. Without `willAsk`, it is too late for advice on keeping it. */
function endedPolicyLines(effects: string[] | undefined, network: string, willAsk: boolean): string[] {
  if (effects === undefined) return []
  const advice = [
    'To keep the current policy, answer n and run these first on the machine with the root key. Review the file in between.',
    `  agent policy show --network ${printable(network)} > policy.toml`,
    `  agent policy set policy.toml --network ${printable(network)}`,
  ]
  return [
    'The current policy ends too, and one that was set before takes over:',
    ...effects.map((one) => `  ${printable(one)}`),
    ...(willAsk ? advice : []),
  ]
}

/** For `agent member show` and `agent network show`. */
export function delegationFields(rights: DelegatedRights | undefined, nowMs: number): [string, string][] {
  return rights === undefined ? [] : [['Delegation', delegationText(rights, nowMs)]]
}

/** `issue, revoke; only the names ci-*; expires in 7 d`. */
export function delegationText(rights: DelegatedRights, nowMs: number): string {
  const limits = limitsText(rights)
  const only = limits === '' ? '' : `; only ${limits}`
  return `${printable(rights.may.join(', '))}${only}; ${endingText(endingOf(rights, nowMs))}`
}
