/** "Add machine": an invitation as text and as a QR code, until the new machine appears, and the other invitations that are open. */
import { useState } from 'preact/hooks'
import { encode } from 'uqr'
import { Turns } from '../../../base/turns.ts'
import { showShortDuration } from '../../../tools/cli/measures.ts'
import type { AuditEntry } from '../../network-admin/audit/schemas.ts'
import type {
  InvitationList,
  InvitationView,
  InviteRequest,
  InviteResult,
  MemberList,
} from '../../network-admin/schemas.ts'
import { closeDialog, command, perform } from '../page/actions.tsx'
import { at, call, stream } from '../page/api.tsx'
import { useLoaded } from '../page/live.tsx'
import { useMembers } from '../page/network.tsx'
import { ago, Button, Copyable, dotted, Failure, Row, Rows, Sentence } from '../page/parts.tsx'

const EXPIRES_SECONDS = 3_600
/** A token with less time left than an installation takes is not shown again. */
const LEFT_MS_MIN = 10 * 60_000
const TOKEN_KEY = 'undernet.token.'
/** The machine has joined moments ago. */
const AUDIT_LINES = 500
/** The most that a QR code holds. A machine with very many addresses has a longer token. */
const QR_LENGTH_MAX = 4_000

/** `before` are the peer ids of the members when it was made. */
type Made = InviteResult & { before: string[] }

/** Two openings at once must not make two tokens. */
const making = new Turns()

/** The token that this tab made last, if it is still good, or else a new one. The agent does not keep tokens, so the tab does. */
async function tokenFor(network: string): Promise<Made> {
  const kept = JSON.parse(sessionStorage.getItem(TOKEN_KEY + network) ?? 'null') as Made | null
  const isGood = ({ id, expires }: InvitationView) =>
    id === kept?.invitation.id && Date.parse(expires) - Date.now() > LEFT_MS_MIN
  if (kept !== null && (await openInvitations(network)).some(isGood)) return kept
  const { members } = await call<MemberList>('GET', 'members', { query: { network } })
  const before = members.flatMap(({ peerId, state }) => (state === 'here' || state === 'away' ? peerId : []))
  const body: InviteRequest = { network, labels: {}, uses: 1, expiresSeconds: EXPIRES_SECONDS }
  const made = { before, ...(await call<InviteResult>('POST', 'invitations', { body, isExact: true })) }
  sessionStorage.setItem(TOKEN_KEY + network, JSON.stringify(made))
  return made
}

async function openInvitations(network: string): Promise<InvitationView[]> {
  const { invitations } = await call<InvitationList>('GET', 'invitations', { query: { network } })
  return invitations.filter(({ state }) => state === 'open' || state === 'suspended')
}

export function AddMachine({ network }: { network: string }) {
  const [round, setRound] = useState(0)
  const { value, error } = useLoaded(() => making.take(() => tokenFor(network)), [round])
  const open = useLoaded(() => openInvitations(network), [value]).value ?? []
  const others = open.filter(({ id }) => value !== undefined && id !== value.invitation.id)
  const another = () => {
    sessionStorage.removeItem(TOKEN_KEY + network)
    setRound(round + 1)
  }
  const newcomers = useMembers(network)?.filter(({ peerId }) => value?.before.includes(peerId) === false) ?? []
  // A machine may have joined with another token.
  const { value: joiner } = useLoaded(
    async (signal) => {
      if (newcomers.length === 0) return undefined
      for await (const entry of stream<AuditEntry>('GET', 'audit', { query: { limit: AUDIT_LINES }, signal }))
        if (entry.event === 'member.joined' && entry.invitation === value?.invitation.id) return entry.peerId
      return undefined
    },
    [newcomers.length, value],
  )
  const joined = newcomers.find(({ peerId }) => peerId === joiner)
  if (error) return <Failure error={error} />
  const withdraw = (id: string) =>
    perform({
      command: command`invite rm ${id}`,
      run: () => call('DELETE', at`invitations/${id}`),
      done: 'The token no longer works.',
    })
  return (
    <>
      {value && !joined && (
        <ol class="steps">
          <li>
            Install undernet on it. On Debian, Ubuntu or Raspberry Pi OS, download the package from the project’s
            Releases page, and run:
            <Copyable label="install command">sudo apt install ./undernet_*.deb</Copyable>
          </li>
          <li>
            Run <code>agent join</code> there, and paste this token. It admits one machine, within{' '}
            {timeLeft(value.invitation)}. Keep it secret.
            <Copyable label="token">{value.token}</Copyable>
            {value.token.length <= QR_LENGTH_MAX && <QrCode text={value.token} />}
          </li>
        </ol>
      )}
      {value?.warning && !joined && (
        <p class="caution">
          <Sentence>{value.warning}</Sentence>
        </p>
      )}
      <p class={joined ? 'arrived' : 'waiting'} aria-live="polite">
        {joined ? `${joined.name} is here` : 'Waiting for the machine…'}
      </p>
      {!joined && (
        <p class="note">
          The same in a terminal: <code>{command`invite --network ${network} --expires 1h`}</code>
        </p>
      )}
      {others.length > 0 && (
        <>
          <p class="note">Other tokens that still work:</p>
          <Rows>
            {others.map((one) => (
              <Row
                key={one.id}
                name={one.name ?? <code>{one.id}</code>}
                note={dotted(`made ${ago(one.issued)}`, `${timeLeft(one)} left`)}
                tools={
                  <Button of={`token ${one.id}`} onClick={() => withdraw(one.id)}>
                    Cancel
                  </Button>
                }
              />
            ))}
          </Rows>
        </>
      )}
      <div class="buttons">
        {value && !joined && <Button onClick={another}>Make another</Button>}
        {value && !joined && <Button onClick={() => withdraw(value.invitation.id)}>Cancel the token</Button>}
        {joined && (
          <Button kind="main" onClick={closeDialog}>
            Done
          </Button>
        )}
      </div>
    </>
  )
}

function timeLeft({ expires }: InvitationView): string {
  return showShortDuration(Math.max(0, Date.parse(expires) - Date.now()) / 1_000)
}

/** Tokens ignore case, and capitals make a smaller code. */
function QrCode({ text }: { text: string }) {
  const { size, data } = encode(text.toUpperCase(), { border: 3 })
  const squares = data.flatMap((row, y) => row.map((isDark, x) => (isDark ? `M${x} ${y}h1v1h-1z` : '')))
  return (
    <svg class="qr" viewBox={`0 0 ${size} ${size}`} role="img" aria-label="The token as a QR code">
      <path d={squares.join('')} />
    </svg>
  )
}
