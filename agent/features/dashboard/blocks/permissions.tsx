/** The dashboard's matrix of who may do what, with the reason behind each cell and a way to change it. */
import { useState } from 'preact/hooks'
import type { Matrix, PolicyEdit } from '../../network-admin/permissions/schemas.ts'
import type { Explanation, PolicyView } from '../../network-admin/policy/schemas.ts'
import type { ConfinedStatus } from '../../status/schemas.ts'
import { command, Form, showDialog } from '../page/actions.tsx'
import { at, call } from '../page/api.tsx'
import { hasArrived, useLive, useLoaded } from '../page/live.tsx'
import { useMembers, useNetwork } from '../page/network.tsx'
import { Button, Card, Copyable, capitalized, Empty, Failure, Loading } from '../page/parts.tsx'

/** The API's limits. */
const COLUMNS_MAX = 24
const ROWS_MAX = 64
/** Rows before "Show more". */
const ROWS_FIRST = 16

const VERBS = [
  ['content:fetch', 'Download files'],
  ['content:publish', 'Publish files'],
  ['content:sign', 'Provide Nix builds'],
  ['net:connect tcp/22', 'SSH over the VPN'],
  ['api:read', 'See its state'],
  ['api:admin', 'Manage it'],
] as const

type Who = { peerId: string; name: string }
type Question = { network: string; from: Who; to: Who; verb: string }

export function Permissions({ status, network }: { status: ConfinedStatus; network: string }) {
  const all = useMembers(network) ?? []
  const members = all.slice(0, COLUMNS_MAX)
  const policyPath = at`policy?network=${network}`
  const policy = useLive<PolicyView>(policyPath)
  const [chosen, choose] = useState(status.peerId)
  const [isOpen, setOpen] = useState(false)
  const to = all.find(({ peerId }) => peerId === chosen) ?? all[0]
  // The services of all machines, whichever is chosen for the other rows.
  const services = status.instances
    .filter((one) => one.network === network)
    .sort((a, b) => a.service.localeCompare(b.service) || a.node.localeCompare(b.node))
    .flatMap(({ service, peerId }) => {
      const host = all.find((one) => one.peerId === peerId)
      return host ? { verb: `service:connect ${service}`, label: `Use ${service}`, to: host, isService: true } : []
    })
  const verbs = to ? VERBS.map(([verb, label]) => ({ verb, label, to, isService: false })) : []
  const rows = [...verbs, ...services].slice(0, ROWS_MAX)
  const body = {
    network,
    from: members.map(({ peerId }) => peerId),
    questions: rows.map(({ verb, to }) => ({ to: to.peerId, verb })),
  }
  const asked = JSON.stringify([body, policy?.issued, members.map(({ name, labels }) => [name, labels])])
  const { value } = useLoaded(
    async (signal) => to && policy && { asked, ...(await call<Matrix>('POST', 'policy/matrix', { body, signal })) },
    [asked],
  )
  const target = (
    <select aria-label="On the machine" value={to?.peerId} onChange={(event) => choose(event.currentTarget.value)}>
      {all.map(({ peerId, name }) => (
        <option key={peerId} value={peerId}>
          on {name}
        </option>
      ))}
    </select>
  )
  const cell = (from: Who, row: number, column: number) => {
    const { verb, label, to } = rows[row] ?? {}
    // An answer to an earlier question may have other rows and columns.
    const isAllowed = value?.asked === asked ? value.allowed[row]?.[column] : undefined
    if (isAllowed === undefined || to === undefined || verb === undefined) return null
    const title = `${label}: ${from.name} on ${to.name}`
    const explain = () => showDialog(title, <Reason network={network} from={from} to={to} verb={verb} />)
    return (
      <button
        type="button"
        class={`cell ${isAllowed ? 'yes' : 'no'}`}
        aria-label={`${title}, ${isAllowed ? 'allowed' : 'denied'}`}
        onClick={explain}
      />
    )
  }
  return (
    <Card title="Who may do what" tools={target}>
      {policy === undefined &&
        (hasArrived(policyPath) ? <Empty>This machine has not received the network’s policy yet.</Empty> : <Loading />)}
      <div class="matrix">
        <table>
          <thead>
            <tr>
              <th scope="col">Action</th>
              {members.map(({ peerId, name }) => (
                <th key={peerId} scope="col">
                  {name}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {(isOpen ? rows : rows.slice(0, ROWS_FIRST)).map(({ verb, label, to, isService }, row) => (
              <tr key={verb + to.peerId}>
                <th scope="row">
                  {label} {isService && <span class="note">on {to.name}</span>}
                </th>
                {members.map((from, column) => (
                  <td key={from.peerId}>{cell(from, row, column)}</td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {rows.length > ROWS_FIRST && (
        <button type="button" class="link more" aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
          {isOpen ? 'Show fewer' : `Show ${rows.length - ROWS_FIRST} more`}
        </button>
      )}
      {all.length > members.length && (
        <Empty>{`These are the first ${COLUMNS_MAX} machines. \`agent policy explain\` answers for any.`}</Empty>
      )}
    </Card>
  )
}

function Reason({ network, from, to, verb }: Question) {
  const body = { network, from: from.peerId, to: to.peerId, verb }
  const { value, error } = useLoaded(() => call<Explanation>('POST', 'policy/explain', { body }), [])
  if (value === undefined) return error ? <Failure error={error} /> : null
  const effect = value.allowed ? 'deny' : 'allow'
  const named = (text: string) => text.replace(`peer:${from.peerId}`, from.name)
  return (
    <>
      {value.rule ? (
        <p>
          Allowed by grant {value.rule.index + 1}: <code>{named(value.rule.text)}</code>
        </p>
      ) : (
        <p>Denied: {named(value.missing ?? '')}.</p>
      )}
      <Copyable>{command`policy explain ${from.name} ${to.name} ${verb} --network ${network}`}</Copyable>
      <div class="buttons">
        <Button
          onClick={() => changePermission(network, effect, from, verb)}
        >{`${capitalized(effect)} everywhere`}</Button>
      </div>
    </>
  )
}

/** Shows what allowing or denying would change, and asks. */
export function changePermission(network: string, effect: 'allow' | 'deny', who: Who, verb: string): void {
  showDialog(
    `${capitalized(effect)} ${verb} for ${who.name}?`,
    <Change network={network} effect={effect} who={who} verb={verb} />,
  )
}

function Change({ network, effect, who, verb }: { network: string; effect: 'allow' | 'deny'; who: Who; verb: string }) {
  const mayChange = useNetwork(network)?.may.includes('policy')
  const { value, error } = useLoaded(async () => {
    const body = { network, effect, member: who.peerId, verb }
    const edit = await call<PolicyEdit>('POST', 'policy/edit', { body, isExact: true })
    const before = await call<PolicyView>('GET', 'policy', { query: { network }, isExact: true })
    if (before.id !== edit.replaces) throw new Error('The policy has just changed. Try again.')
    return { ...edit, before }
  }, [])
  if (value === undefined) return error ? <Failure error={error} /> : null
  const { text, replaces, effects, before } = value
  const { added = [], removed = [] } = before.delegated ?? {}
  const adopted = [...removed.map((rule) => `- ${rule}`), ...added.map((rule) => `+ ${rule}`)]
  const action = {
    command: command`${effect} ${who.name} ${verb} --network ${network}`,
    run: () => call('PUT', 'policy', { body: { network, text, replaces } }),
    done: 'Changed the policy.',
  }
  if (mayChange === false)
    return (
      <>
        <p>This machine may not change the policy. Run this where the network was created:</p>
        <Copyable>{action.command}</Copyable>
      </>
    )
  return (
    <Form button={capitalized(effect)} isDanger={effect === 'deny'} action={action}>
      <p>This applies on every machine of {network}.</p>
      <ul class="effects">
        {(effects.length > 0 ? effects : ['No current member gains or loses anything.']).map((one) => (
          <li key={one}>{one}</li>
        ))}
      </ul>
      {adopted.length > 0 && (
        <>
          <p class="caution">
            This adopts these changes by {before.issuer.name}, so they stay if {before.issuer.name} is revoked:
          </p>
          <ul class="effects">
            {adopted.map((one) => (
              <li key={one}>
                <code>{one}</code>
              </li>
            ))}
          </ul>
        </>
      )}
    </Form>
  )
}
