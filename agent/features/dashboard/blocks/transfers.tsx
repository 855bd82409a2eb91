/** The dashboard's transfers: each download with its sources side by side, and a day of traffic. */
import { showShortDuration, showSize } from '../../../tools/cli/measures.ts'
import type { Transfer, TransferList } from '../../transfers/schemas.ts'
import type { Uptime } from '../../uptime/schemas.ts'
import { command, confirm, perform } from '../page/actions.tsx'
import { at, call, isReadOnly } from '../page/api.tsx'
import { hasArrived, useLive } from '../page/live.tsx'
import { ago, Bar, Button, Card, dotted, Empty, Loading, nameOf, Row, Rows, sum } from '../page/parts.tsx'

/** The style sheet has this many colours for sources. */
const SOURCES_MAX = 5

export function Transfers() {
  const transfers = useLive<TransferList>('transfers')?.transfers ?? []
  const traffic = useLive<Uptime>('uptime')?.traffic
  const active = transfers.filter(({ endedAt }) => endedAt === null)
  return (
    <Card title="Transfers">
      {active.length === 0 && (hasArrived('transfers') ? <Empty>Nothing is being transferred.</Empty> : <Loading />)}
      <Rows first={Math.max(active.length, 3)}>
        {transfers.map((one) =>
          one.endedAt === null ? <Active key={one.id} {...one} /> : <Ended key={one.id} {...one} />,
        )}
      </Rows>
      {traffic && <Traffic {...traffic} />}
    </Card>
  )
}

function Active(transfer: Transfer) {
  const { id, direction, state, doneBytes, totalBytes, bytesPerSecond, secondsLeft } = transfer
  // The largest sources, in an order that keeps their colours steady.
  const peers = transfer.peers.slice(0, SOURCES_MAX).sort((a, b) => a.peerId.localeCompare(b.peerId))
  const name = titleOf(transfer)
  const isPaused = state === 'paused'
  const note = dotted(
    totalBytes === null ? showSize(doneBytes) : `${showSize(doneBytes)} of ${showSize(totalBytes)}`,
    isPaused ? 'paused' : `${showSize(bytesPerSecond)}/s`,
    !isPaused && secondsLeft !== null && `${showShortDuration(secondsLeft)} left`,
  )
  const verb = isPaused ? 'resume' : 'pause'
  const toggle = () =>
    perform({
      command: command`transfers ${verb} ${id}`,
      run: () => call('POST', at`transfers/${id}/${verb}`, { body: {} }),
      done: `${isPaused ? 'Resumed' : 'Paused'} ${name}.`,
    })
  const cancel = () =>
    confirm(`Stop downloading ${name}?`, 'The command or program that is waiting for it fails.', 'Stop downloading', {
      command: command`transfers cancel ${id}`,
      run: () => call('DELETE', at`transfers/${id}`),
      done: `Cancelled ${name}.`,
    })
  const tools = direction === 'in' && !isReadOnly && (
    <>
      <Button of={name} onClick={toggle}>
        {isPaused ? 'Resume' : 'Pause'}
      </Button>
      <Button of={name} onClick={cancel}>
        Cancel
      </Button>
    </>
  )
  // What was already here, or came from the smaller sources, is grey.
  const [whole, received] = [totalBytes || doneBytes || 1, sum(peers.map(({ bytes }) => bytes))]
  const shares = peers.map(({ bytes }, nth) => ({ share: bytes / Math.max(whole, received), class: `source-${nth}` }))
  return (
    <Row name={name} note={note} tools={tools}>
      {totalBytes !== null && (
        <Bar label={name} shares={[{ share: Math.max(0, doneBytes - received) / whole, class: 'off' }, ...shares]} />
      )}
      <ul class="legend">
        <li>{direction === 'in' ? 'from' : 'to'}</li>
        {peers.map((peer, nth) => (
          <li key={peer.peerId}>
            <span class={`dot source-${nth}`} />
            <b>{nameOf(peer)}</b> {peer.bytesPerSecond > 0 && `${showSize(peer.bytesPerSecond)}/s`}
          </li>
        ))}
        {peers.length === 0 && <li>nobody yet</li>}
        {transfer.peers.length > SOURCES_MAX && <li>and {transfer.peers.length - SOURCES_MAX} more</li>}
      </ul>
    </Row>
  )
}

function Ended(transfer: Transfer) {
  const { direction, state, doneBytes, peers, endedAt } = transfer
  const way = peers.length > 0 && `${direction === 'in' ? 'from' : 'to'} ${peers.map(nameOf).join(', ')}`
  // Only the receiver knows whether it has got everything.
  const note = dotted(direction === 'in' ? state : 'sent', showSize(doneBytes), way, endedAt && ago(endedAt))
  return (
    <Row tone={state === 'done' ? 'good' : state === 'failed' ? 'bad' : 'off'} name={titleOf(transfer)} note={note} />
  )
}

function Traffic({ inBytes, outBytes }: NonNullable<Uptime['traffic']>) {
  const totals = inBytes.map((bytes, nth) => bytes + (outBytes[nth] ?? 0))
  const most = Math.max(1, ...totals)
  return (
    <div class="traffic">
      <span class="note">
        Last 24 hours: {showSize(sum(inBytes))} in, {showSize(sum(outBytes))} out
      </span>
      <span class="ticks" aria-hidden="true">
        {totals.map((bytes, nth) => (
          <i key={nth} class={bytes > 0 ? 'source-0' : ''} style={{ height: `${10 + (90 * bytes) / most}%` }} />
        ))}
      </span>
    </div>
  )
}

function titleOf({ name, direction, network }: Transfer): string {
  return `${name ?? (direction === 'in' ? 'Download' : 'Upload')}${network === 'open' ? ' (open network)' : ''}`
}
