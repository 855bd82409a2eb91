/** The dashboard's disk: how much of the quota is used, by what, and freeing what can go. */
import { showSize } from '../../../tools/cli/measures.ts'
import type { Status } from '../../status/schemas.ts'
import type { ContentItem, ContentList, GcResult, PinList, PinView } from '../../storage/schemas.ts'
import { actionsDone, command, Form, perform, showDialog } from '../page/actions.tsx'
import { at, call, isReadOnly } from '../page/api.tsx'
import { useLive, useLoaded, useThrottled } from '../page/live.tsx'
import { Bar, Button, Card, dotted, Failure, Row, Rows } from '../page/parts.tsx'
import { useStore } from '../page/store.tsx'

const ITEMS_MAX = 20
/** The listing reads the whole index. */
const REFRESH_MS = 10_000
/** Cached items below this size get no row: most are the lists of files that this page reads to show who has a folder. */
const CACHED_BYTES_MIN = 64 * 1024

export function Disk({ content }: { content: Status['content'] }) {
  const { bytes, quotaBytes, pathsShared } = content
  const revision = useThrottled(bytes, REFRESH_MS)
  const { value } = useLoaded(
    async (signal) =>
      isReadOnly ? undefined : call<ContentList>('GET', 'content', { query: { limit: ITEMS_MAX }, signal }),
    [revision, useStore(actionsDone)],
  )
  const pins = useLive<PinList>(isReadOnly ? undefined : 'pins')?.pins ?? []
  const items = (value?.items ?? []).filter(({ reasons, sizeBytes }) => {
    const kept = reasons.filter(({ why }) => why !== 'fetched')
    // A pin has a row of its own.
    return kept.length === 0 ? sizeBytes >= CACHED_BYTES_MIN : kept.some(({ why }) => why !== 'pinned')
  })
  const keptBytes = Math.min(bytes, value?.keptBytes ?? bytes)
  const shares = [
    { share: keptBytes / quotaBytes, class: 'source-0' },
    { share: (bytes - keptBytes) / quotaBytes, class: 'source-1' },
  ]
  const free = <Button onClick={() => showDialog('Free disk space?', <Free />)}>Free space</Button>
  return (
    <Card title="Disk" tools={!isReadOnly && free}>
      <p>
        <b>{showSize(bytes)}</b> of {showSize(quotaBytes)}
        {pathsShared > 0 && <span class="note">, and {pathsShared} Nix paths that take no extra space</span>}
      </p>
      <Bar label="Quota used" shares={shares} />
      {value && (
        <ul class="legend">
          <li>
            <span class="dot source-0" />
            {showSize(keptBytes)} published or pinned
          </li>
          <li>
            <span class="dot source-1" />
            {showSize(bytes - keptBytes)} cached
          </li>
        </ul>
      )}
      <Rows first={4}>
        {[
          ...pins
            .toSorted((a, b) => b.sizeBytes - a.sizeBytes)
            .map((pin) => (
              <Row
                key={`${pin.network} ${pin.name} ${pin.version} ${pin.cid}`}
                name={pin.name}
                note={dotted('pinned', showSize(pin.sizeBytes))}
                tools={
                  <Button of={`${pin.name} on this machine`} onClick={() => unpin(pin, pins)}>
                    Unpin
                  </Button>
                }
              />
            )),
          ...items.map((item) => (
            <Row key={item.digest} name={titleOf(item)} note={reasonOf(item)} tools={showSize(item.sizeBytes)} />
          )),
        ]}
      </Rows>
    </Card>
  )
}

/** The same content may be pinned under other names or versions too. */
export function unpin({ cid, name, version, network }: PinView, all: readonly PinView[]): Promise<void> {
  const isShared = all.filter((one) => one.cid === cid).length > 1
  const ref = isShared ? `${name}${version ? `@${version}` : ''}:${cid}` : cid
  return perform({
    command: command`pin rm ${ref}`,
    run: () => call('DELETE', at`pins/${ref}`, { query: { network } }),
    done: isShared
      ? `Another pin still keeps the content of ${name}.`
      : `${name} may now be removed when space is needed.`,
  })
}

function titleOf({ what, reasons }: ContentItem): string {
  return what ?? reasons.find(({ name }) => name !== undefined)?.name ?? 'Unnamed data'
}

function reasonOf({ place, reasons }: ContentItem): string {
  if (place === 'arriving') return 'partly downloaded, and not counted yet'
  return [...new Set(reasons.map(({ why }) => why))].join(', ') || 'no longer needed'
}

function Free() {
  const { value, error } = useLoaded(() => call<GcResult>('POST', 'gc', { body: { all: true, dryRun: true } }), [])
  if (value === undefined) return error ? <Failure error={error} /> : <p>Counting…</p>
  if (value.blobs === 0) return <p>Nothing can be freed: everything here is published, pinned or in use.</p>
  const action = {
    command: 'agent gc --all',
    run: () => call('POST', 'gc', { body: { all: true } }),
    done: 'Deleted the cached copies.',
  }
  return (
    <Form button={`Free ${showSize(value.bytes)}`} isDanger action={action}>
      <p>
        This deletes this machine’s cached copies. What is published, pinned or in use stays. The rest can be downloaded
        again while another machine has it.
      </p>
    </Form>
  )
}
