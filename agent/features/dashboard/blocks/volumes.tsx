/** The dashboard's volumes: where each is attached, and how fresh its copies are. */
import { showSize } from '../../../tools/cli/measures.ts'
import type { VolumeView } from '../../volumes/schemas.ts'
import { command, perform } from '../page/actions.tsx'
import { at, finish, isReadOnly } from '../page/api.tsx'
import { useLive } from '../page/live.tsx'
import { absenceOf, type BlockProps } from '../page/network.tsx'
import { ago, Button, Card, dotted, Row, Rows } from '../page/parts.tsx'
import { useTasks } from '../page/tasks.tsx'

export function Volumes({ status, network }: BlockProps) {
  const volumes = useLive<{ volumes: VolumeView[] }>('volumes')?.volumes.filter((one) => one.network === network) ?? []
  if (volumes.length === 0) return null
  return (
    <Card title="Volumes">
      <Rows>
        {volumes.map((one) => (
          <Volume key={one.id} volume={one} status={status} />
        ))}
      </Rows>
    </Card>
  )
}

function Volume({ volume, status }: { volume: VolumeView } & Pick<BlockProps, 'status'>) {
  const { ref, network, writer, holders, copies, goodCopies, usedBytes, sizeBytes, apps } = volume
  const isSaving = useTasks(ref).includes('volumes/:ref/save')
  const save = () =>
    perform({
      command: command`volume save ${ref} --network ${network}`,
      run: () => finish(at`volumes/${ref}/save`, { network }),
      done: `Everything written to ${ref} so far is on other machines.`,
    })
  const note = dotted(
    writer
      ? `on ${writer.node}${writer.isOnline ? '' : `, which is ${absenceOf(status, writer.peerId)}`}`
      : 'not attached',
    writer?.trouble,
    usedBytes === undefined ? showSize(sizeBytes) : `${showSize(usedBytes)} of ${showSize(sizeBytes)}`,
    `${goodCopies} of ${copies} copies`,
    apps.length > 0 && `used by ${apps.join(', ')}`,
  )
  const tools = !isReadOnly && writer?.isOnline && copies > 0 && (
    <Button of={ref} isBusy={isSaving} onClick={save}>
      Save now
    </Button>
  )
  const isUnsure = [writer, ...holders].some(
    (one) => one?.isOnline === false && absenceOf(status, one.peerId) !== 'offline',
  )
  const tone = isUnsure
    ? 'off'
    : writer?.isOnline === false
      ? 'bad'
      : goodCopies < copies || writer?.trouble
        ? 'warn'
        : 'good'
  return (
    <Row tone={tone} name={ref} note={note} tools={tools}>
      <ul class="legend">
        {holders.map(({ peerId, node, isOnline, isCurrent, takenMs, trouble }) => (
          <li key={peerId}>
            <span class={`dot ${!isOnline ? 'off' : isCurrent ? 'good' : 'warn'}`} />
            <b>{node}</b>{' '}
            {dotted(
              !isOnline && absenceOf(status, peerId),
              takenMs === undefined ? 'copying' : isCurrent ? 'up to date' : `as of ${ago(takenMs)}`,
              trouble,
            )}
          </li>
        ))}
      </ul>
    </Row>
  )
}
