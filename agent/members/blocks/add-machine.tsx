/** "Add machine": an invitation as text and as a QR code, until the new machine appears. */
import { encode } from 'uqr'
import { closeDialog, command, perform } from '../../page/actions.tsx'
import { at, call, stream } from '../../page/api.tsx'
import { useLoaded } from '../../page/live.tsx'
import { useMembers } from '../../page/network.tsx'
import { Button, Copyable, Failure, Sentence } from '../../page/parts.tsx'
import type { InviteRequest, InviteResult, MemberList } from '../api.ts'
import type { AuditEntry } from '../audit/api.ts'

const EXPIRES_SECONDS = 3_600
/** The machine has joined moments ago. */
const AUDIT_LINES = 500
/** The most that a QR code holds. A machine with very many addresses has a longer token. */
const QR_LENGTH_MAX = 4_000

export function AddMachine({ network }: { network: string }) {
  const { value, error } = useLoaded(async () => {
    const { members } = await call<MemberList>('GET', 'members', { query: { network } })
    const before = members.flatMap(({ peerId, state }) => (state === 'here' || state === 'away' ? peerId : []))
    const body: InviteRequest = { network, labels: {}, uses: 1, expiresSeconds: EXPIRES_SECONDS }
    return { before, ...(await call<InviteResult>('POST', 'invitations', { body, isExact: true })) }
  }, [])
  const newcomers = useMembers(network)?.filter(({ peerId }) => value?.before.includes(peerId) === false) ?? []
  // A machine may have joined with another token.
  const { value: joiner } = useLoaded(
    async (signal) => {
      if (newcomers.length === 0) return undefined
      for await (const entry of stream<AuditEntry>('GET', 'audit', { query: { limit: AUDIT_LINES }, signal }))
        if (entry.event === 'member.joined' && entry.invitation === value?.invitation.id) return entry.peerId
      return undefined
    },
    [newcomers.length],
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
            Run <code>agent join</code> there, and paste this token. It admits one machine, within an hour. Keep it
            secret.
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
      <div class="buttons">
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
