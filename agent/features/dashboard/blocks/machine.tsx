/** The dialog for one machine: what is known of it, why it cannot be reached, and renaming, labelling and revoking it. */
import type { ComponentChildren } from 'preact'
import { useState } from 'preact/hooks'
import { showDuration, showMs, showSize } from '../../../tools/cli/measures.ts'
import type { RevocationPlan } from '../../network-admin/revocation/schemas.ts'
import type { LabelResult, MemberView } from '../../network-admin/schemas.ts'
import type { PingResult } from '../../peers/schemas.ts'
import type { ConfinedStatus } from '../../status/schemas.ts'
import { command, Field, Form, NAME_FIELD, showDialog } from '../page/actions.tsx'
import { at, call, isReadOnly } from '../page/api.tsx'
import { useLive, useLoaded } from '../page/live.tsx'
import { absenceOf, useMembers, useNetwork } from '../page/network.tsx'
import { Button, Copyable, Facts, Failure, Sentence } from '../page/parts.tsx'

/** Another machine decides how many it sends. */
const WARNINGS_MAX = 10

type Props = { network: string; member: MemberView }

export function Machine({ network, member: clicked }: Props) {
  const member = useMembers(network)?.find(({ peerId }) => peerId === clicked.peerId) ?? clicked
  const props = { network, member }
  const { peerId, name, own, labels } = member
  const status = useLive<ConfinedStatus>('status')
  const id = status?.networks.find((one) => one.name === network)?.id
  const peer = status?.peers.find((one) => one.peerId === peerId)
  const isAsked = !own && !isReadOnly && member.state === 'here'
  const remote = useLoaded(
    async (signal) =>
      isAsked ? call<ConfinedStatus>('GET', at`on/${peerId}/status`, { query: { network: id }, signal }) : undefined,
    [isAsked],
  )
  const { may = [], rootKey = 'absent' } = useNetwork(network) ?? {}
  const its = own ? status : remote.value
  const offers = status?.instances.filter((one) => one.peerId === peerId && one.network === network)
  const ownName = status?.networks.find((one) => one.name === network)?.member?.name ?? ''
  const isRefused = remote.error !== undefined && 'code' in remote.error && remote.error.code === 'not-allowed'
  return (
    <>
      <Facts>
        {[
          ['State', member.state === 'here' || peer ? 'online' : status && absenceOf(status, peerId)],
          ['Connection', peer && `${peer.path}, for ${showDuration(peer.connectedSeconds)}`],
          ['Address', peer?.address.replace(/\/p2p\/\w+$/, '')],
          ['Version', its && `${its.version}, up for ${showDuration(its.uptimeSeconds)}`],
          ['Disk', its?.content && `${showSize(its.content.bytes)} of ${showSize(its.content.quotaBytes)}`],
          ['Services', offers?.map(({ service }) => service).join(', ')],
          [
            'Labels',
            Object.entries(labels)
              .map((pair) => pair.join('='))
              .join(', '),
          ],
          ['Peer id', <code key="id">{peerId}</code>],
        ]}
      </Facts>
      {remote.value?.warnings
        ?.filter(({ own }) => own !== false)
        .slice(0, WARNINGS_MAX)
        .map(({ message }) => (
          <p key={message} class="caution">
            {name} reports: <q>{message}</q>
          </p>
        ))}
      {isRefused ? (
        <>
          <p class="note">To see its version, disk and warnings here, run this where the network was created:</p>
          <Copyable>{command`allow ${ownName} api:read --network ${network}`}</Copyable>
        </>
      ) : (
        remote.error && <Failure error={remote.error} />
      )}
      {!isReadOnly && (
        <div class="buttons">
          {!own && (
            <Button onClick={() => showDialog(`Connection to ${name}`, <Connection {...props} />)}>
              Test connection
            </Button>
          )}
          {rootKey !== 'absent' && (
            <Button onClick={() => showDialog(`Rename ${name}`, <Rename {...props} />)}>Rename</Button>
          )}
          {may.includes('issue') && (
            <Button onClick={() => showDialog(`Label ${name}`, <Label {...props} />)}>Label</Button>
          )}
          {!own && may.includes('revoke') && (
            <Button onClick={() => showDialog(`Permanently revoke ${name}?`, <Revoke {...props} />)}>Revoke</Button>
          )}
        </div>
      )}
    </>
  )
}

function Connection({ member: { peerId, name } }: Props) {
  const { value, error } = useLoaded(
    (signal) => call<PingResult>('POST', 'ping', { body: { peer: peerId }, signal }),
    [],
  )
  return (
    <>
      {error ? (
        <Failure error={error} />
      ) : (
        <p aria-live="polite">{value ? `${name} answered in ${showMs(value.rttMs)} (${value.path}).` : 'Testing…'}</p>
      )}
      <Copyable>{command`ping ${peerId}`}</Copyable>
      {error && (
        <p class="note">
          <Sentence>
            If that machine is running, `agent netcheck` on either side shows what the network blocks.
          </Sentence>
        </p>
      )}
    </>
  )
}

function Rename({ network, member }: Props) {
  const [name, setName] = useState(member.name)
  const action = {
    command: command`member rename ${member.name} ${name} --network ${network}`,
    run: () => call('POST', at`members/${member.peerId}/name`, { body: { network, name } }),
    done: `${member.name} is now called ${name}.`,
  }
  return (
    <Form button="Rename" action={action}>
      <Field label="New name" value={name} onChange={setName} {...NAME_FIELD} />
    </Form>
  )
}

function Label({ network, member }: Props) {
  const [text, setText] = useState('')
  const [key = '', value = null] = text.split('=')
  const action = {
    command:
      text && value === null
        ? command`member label ${member.name} --remove ${key} --network ${network}`
        : command`member label ${member.name} ${text || 'KEY=VALUE'} --network ${network}`,
    async run() {
      const body = { network, labels: { [key]: value } }
      const { openInvitations } = await call<LabelResult>('POST', at`members/${member.peerId}/labels`, { body })
      if (openInvitations) showDialog(`${member.name} can get its old labels back`, openTokens(openInvitations))
    },
    done: `Changed the labels of ${member.name}.`,
  }
  return (
    <Form button="Apply" action={action}>
      <Field
        label="Label"
        value={text}
        onChange={setText}
        pattern="[^=]+(=[^=]+)?"
        hint="role=laptop sets a label, and role alone removes it. The policy may give permissions by label."
      />
    </Form>
  )
}

function Revoke({ network, member: { peerId, name } }: Props) {
  const path = at`members/${peerId}/revoke`
  const { value, error } = useLoaded(() => call<RevocationPlan>('POST', `${path}/plan`, { body: { network } }), [])
  if (value === undefined) return error ? <Failure error={error} /> : null
  const action = {
    command: command`member revoke ${peerId} --network ${network}`,
    run: () => call('POST', path, { body: { network } }),
    done: `Revoked ${name}.`,
  }
  return (
    <Form button="Revoke" isDanger action={action}>
      <p>
        {name} loses access to {network} at once, and its key can never join again.
      </p>
      {value.hasRootKey && (
        <p class="caution">It has the root key, and will stop inviting machines and renewing certificates.</p>
      )}
      {(value.hasRootKey || value.sharesRootKey) && (
        <p class="caution">This does not disable its copy of the root key. If that was stolen, create a new network.</p>
      )}
      {value.outWith.length > 0 && (
        <p class="caution">
          So do the machines that it admitted:{' '}
          {value.outWith.map((one) => (one.sharesName ? one.peerId : one.name)).join(', ')}.
        </p>
      )}
      {value.delegates?.map((one) => (
        <Remedy key={one.peerId} command={command`member revoke ${one.peerId} --network ${network}`}>
          {one.name} is a delegate itself, and can still use its rights, also to let itself back in. To end that:
        </Remedy>
      ))}
      {value.canRevoke && (
        <Remedy command={action.command}>
          {name} can still revoke members. To end that, run this on a machine that has the root key:
        </Remedy>
      )}
      {openTokens(value.openInvitations ?? [])}
      {value.stillOut?.[0] && (
        <Remedy command={command`member revoke ${peerId} --issuer --network ${network}`}>
          Members that it revoked stay revoked: {value.stillOut.map((one) => one.name).join(', ')}. To undo that, run
          this on a machine that has the root key:
        </Remedy>
      )}
      {value.returning && (
        <p class="caution">
          Removed machines become members again ({value.returning.total} in all):{' '}
          {value.returning.members.map((one) => one.name ?? one.peerId).join(', ')}.
        </p>
      )}
      {value.regained?.[0] && <p class="caution">{value.regained.join('; ')}</p>}
      {value.undoneRemovals?.[0] && (
        <Remedy command={action.command}>
          With an older certificate, these members can use removed labels again:{' '}
          {value.undoneRemovals.map((one) => `${one.name} (${one.labels.join(', ')})`).join(', ')}. To see how to
          prevent that, revoke it in a terminal:
        </Remedy>
      )}
      {labelChanges('loses', value.lostLabels)}
      {labelChanges('gets back', value.gainedLabels)}
      {value.policyEffects && <p class="caution">The current policy ends too: {value.policyEffects.join('; ')}</p>}
    </Form>
  )
}

function openTokens(invitations: string[]) {
  return invitations.map((id) => (
    <Remedy key={id} command={command`invite rm ${id}`}>
      The token that it joined with still works, so it can join again with a new key. To prevent that:
    </Remedy>
  ))
}

function Remedy({ command, children }: { command: string; children: ComponentChildren }) {
  return (
    <>
      <p class="caution">{children}</p>
      <Copyable>{command}</Copyable>
    </>
  )
}

function labelChanges(verb: string, members: RevocationPlan['lostLabels']) {
  return members.map((one) => (
    <p key={one.peerId} class="caution">
      {one.name} {verb}{' '}
      {Object.entries(one.labels)
        .map((pair) => pair.join('='))
        .join(', ')}
      .
    </p>
  ))
}
