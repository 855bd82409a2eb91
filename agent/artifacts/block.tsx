/** The dashboard's list of what is shared: one search over files, Nix builds and images, with the machines that hold each. */
import { useEffect, useRef, useState } from 'preact/hooks'
import { count, showSize } from '../cli/measures.ts'
import type { ImageDetail, ImageView } from '../oci/api.ts'
import { actionsDone, command, confirm, Field, Form, notify, perform, showDialog } from '../page/actions.tsx'
import { at, call, finish } from '../page/api.tsx'
import { useLive, useLoaded, useThrottled } from '../page/live.tsx'
import type { BlockProps } from '../page/network.tsx'
import { ago, Button, Card, Copyable, dotted, Empty, Facts, Failure, nameOf, Row } from '../page/parts.tsx'
import { useStore } from '../page/store.tsx'
import { printable } from '../printable.ts'
import type { PinList } from '../storage/api.ts'
import { Turns } from '../turns.ts'
import type { ArtifactDetail, ArtifactView, History, SearchResult } from './api.ts'
import { defaultNameOf } from './default-name.ts'
import { isStrangers } from './strangers.ts'

const KINDS = ['All', 'Files', 'Nix', 'Images'] as const
const PAGE = 6
/** Of artifacts, and of images. The kind is filtered among these. */
const RESULTS_MAX = 200
const TYPING_MS = 200
/** Searches and holders can cost other machines work, so they follow changes only this often. */
const REFRESH_MS = { changed: 5_000, always: 60_000 }
/** A browser opens six connections to the agent, and each download holds one. */
const PINNING_MAX = 2

type Listed = ArtifactView | ImageView

/** Rows ask for their holders one after another. */
const asking = new Turns()
let pinning = 0

export function Shared({ status, network = 'open' }: BlockProps) {
  const [typed, setTyped] = useState('')
  const [kind, setKind] = useState<(typeof KINDS)[number]>('All')
  const [limit, setLimit] = useState(PAGE)
  const field = useRef<HTMLInputElement>(null)
  const q = useThrottled(typed, TYPING_MS)
  const minute = Math.floor(Date.now() / REFRESH_MS.always)
  const changes = useThrottled(`${status.artifacts?.known} ${status.content?.blobs} ${minute}`, REFRESH_MS.changed)
  const revision = `${changes} ${useStore(actionsDone)}`
  const { value, error } = useLoaded(
    (signal) => call<SearchResult>('GET', 'search', { query: { q, network, limit: RESULTS_MAX }, signal }),
    [q, revision],
  )
  useEffect(() => {
    const focus = (event: KeyboardEvent) => {
      if (event.key !== '/' || event.target instanceof HTMLInputElement) return
      event.preventDefault()
      field.current?.focus()
    }
    window.addEventListener('keydown', focus)
    return () => window.removeEventListener('keydown', focus)
  }, [])
  const artifacts = (value?.artifacts ?? []).filter(
    ({ type }) => kind === 'All' || kind === (type === 'nix' ? 'Nix' : 'Files'),
  )
  const images = kind === 'All' || kind === 'Images' ? (value?.images ?? []) : []
  const rows = [
    ...artifacts.map((one) => ({
      one,
      time: one.issued,
      row: <Artifact key={one.cid + one.publisher.peerId + one.name} artifact={one} revision={revision} />,
    })),
    ...images.map((one) => ({ one, time: one.updated, row: <Image key={one.name} image={one} revision={revision} /> })),
  ]
  if (q === '') rows.sort((a, b) => b.time.localeCompare(a.time))
  rows.sort((a, b) => Number(isStrangers(a.one)) - Number(isStrangers(b.one)))
  const publish = (
    <Button onClick={() => showDialog('Publish a file', <Publish network={network} />)}>Publish a file</Button>
  )
  return (
    <Card title="Shared" tools={publish}>
      <div class="search">
        <input
          ref={field}
          type="search"
          aria-label="Search files, Nix builds and images"
          placeholder="Search files, builds and images"
          maxLength={256}
          value={typed}
          onInput={(event) => setTyped(event.currentTarget.value)}
        />
        <div class="choices">
          {KINDS.map((one) => (
            <button key={one} type="button" aria-pressed={one === kind} onClick={() => setKind(one)}>
              {one}
            </button>
          ))}
        </div>
      </div>
      {error && <Failure error={error} />}
      {value && rows.length === 0 && (
        <Empty>
          {q || kind !== 'All' ? 'Nothing matches.' : 'Nothing is shared yet. Try `agent publish ./photos`.'}
        </Empty>
      )}
      <ul class="rows">{rows.slice(0, limit).map(({ row }) => row)}</ul>
      {rows.length > limit ? (
        <button type="button" class="link more" onClick={() => setLimit(limit + 2 * PAGE)}>
          Show more
        </button>
      ) : (
        (value?.truncated || value?.imagesTruncated) && <Empty>There are more. Search to find them.</Empty>
      )}
    </Card>
  )
}

/** Not in the open network: the agent would download from strangers, and so tell them what the user looks for. */
function useDetail<Detail>(path: string, { network }: Listed, revision: string): Detail | undefined {
  const ask = (signal: AbortSignal) => asking.take(() => call<Detail>('GET', path, { signal }))
  return useLoaded(async (signal) => (network === 'open' ? undefined : await ask(signal)), [revision]).value
}

function publisherOf(listed: Listed): string {
  return isStrangers(listed) ? `a stranger (${listed.publisher.peerId})` : nameOf(listed.publisher)
}

function Artifact({ artifact, revision }: { artifact: ArtifactView; revision: string }) {
  const { cid, name, type, sizeBytes, network } = artifact
  const detail = useDetail<ArtifactDetail>(at`artifacts/${cid}?network=${network}`, artifact, revision)
  const pins = useLive<PinList>('pins')?.pins.filter((one) => one.cid === cid) ?? []
  const isPinned = pins.length > 0
  // The same content may be pinned under other names or versions too.
  const own = pins.findLast((one) => one.name === name && one.network === network)
  const ref = own && pins.length > 1 ? `${name}${own.version ? `@${own.version}` : ''}:${cid}` : cid
  const unpin = () =>
    perform({
      command: command`pin rm ${ref}`,
      run: () => call('DELETE', at`pins/${ref}`, { query: { network } }),
      done:
        pins.length > 1
          ? `Another pin still keeps the content of ${name}.`
          : `${name} may now be removed when space is needed.`,
    })
  const title = (
    <Button kind="link" onClick={() => showDialog(name, <Details artifact={artifact} />)}>
      {name}
    </Button>
  )
  const tools = !artifact.own && (
    <Button of={name} onClick={isPinned ? unpin : () => pin(artifact)}>
      {isPinned ? 'Unpin' : 'Pin'}
    </Button>
  )
  return (
    <Row
      name={title}
      note={dotted(type, showSize(sizeBytes), detail && holdersOf(detail), isStrangers(artifact) && 'from a stranger')}
      tools={tools}
    />
  )
}

/** Like `agent pin`, the download ends if its caller goes away. */
async function pin(artifact: ArtifactView): Promise<void> {
  const { cid, name, network } = artifact
  if (pinning >= PINNING_MAX)
    return notify({
      text: 'This page is already downloading two things. Wait for one, or run:',
      command: command`pin ${cid}`,
    })
  pinning++
  await perform({
    command: command`pin ${cid}`,
    run: () => finish('pins', { ref: cid, network }),
    done: `This machine now keeps a copy of ${name}${isStrangers(artifact) ? `, from ${publisherOf(artifact)}` : ''}.`,
  })
  pinning--
}

function holdersOf({ holders }: ArtifactDetail): string {
  const names = holders.flatMap((one) => {
    const caveat = one.copy === 'partial' ? ' (part)' : one.connected || one.own ? '' : ' (offline)'
    return nameOf(one) + caveat
  })
  return names.length > 0 ? `on ${names.join(', ')}` : 'on no machine'
}

function Details({ artifact }: { artifact: ArtifactView }) {
  const { cid, name, type, network, publisher, description, sizeBytes, issued, own } = artifact
  const detail = useDetail<ArtifactDetail>(at`artifacts/${cid}?network=${network}`, artifact, '')
  const versions =
    useLoaded(() => call<History>('GET', 'history', { query: { ref: `${publisher.peerId}/${name}`, network } }), [])
      .value?.versions ?? []
  const unpublish = () =>
    confirm(
      `Unpublish ${name}?`,
      'Other machines can no longer find it. Copies that they already have remain.',
      'Unpublish',
      {
        command: command`unpublish ${name} --network ${network}`,
        run: () => call('POST', 'unpublish', { body: { ref: name, network } }),
        done: `Unpublished ${name}.`,
      },
    )
  return (
    <>
      {description && <p>{description}</p>}
      <Facts>
        {[
          [
            'Content',
            dotted(
              type,
              showSize(sizeBytes),
              artifact.pathCount !== undefined && count(artifact.pathCount, 'store path'),
            ),
          ],
          ['Published', `by ${publisherOf(artifact)}, ${ago(issued)}`],
          ['Copies', detail && holdersOf(detail)],
          ['Store path', artifact.root],
          ['Not trusted', detail?.refused],
          ['Versions', versions.length > 1 && versions.map((one) => `${one.version} (${ago(one.issued)})`).join(', ')],
        ]}
      </Facts>
      <p class="note">To get it:</p>
      <Copyable>{command`get ${cid}`}</Copyable>
      {own && (
        <div class="buttons">
          <Button onClick={unpublish}>Unpublish</Button>
        </div>
      )}
    </>
  )
}

function Image({ image, revision }: { image: ImageView; revision: string }) {
  const { name, repository, tag, sizeBytes, platforms, updated } = image
  const holders = useDetail<ImageDetail>(at`images/${name}`, image, revision)?.heldBy.map(nameOf).join(', ')
  const details = (
    <>
      <Facts>
        {[
          ['Content', dotted('image', showSize(sizeBytes), platforms.join(', '))],
          ['Pushed', `by ${publisherOf(image)}, ${ago(updated)}`],
          ['Copies', holders && `on ${holders}`],
          ['Digest', <code key="digest">{image.digest}</code>],
        ]}
      </Facts>
      <p class="note">To run it:</p>
      <Copyable>{command`run --image ${name}`}</Copyable>
    </>
  )
  const title = <Button kind="link" onClick={() => showDialog(name, details)}>{`${repository}:${tag}`}</Button>
  return (
    <Row
      name={title}
      note={dotted('image', showSize(sizeBytes), holders && `on ${holders}`, isStrangers(image) && 'from a stranger')}
    />
  )
}

function Publish({ network }: { network: string }) {
  const [file, setFile] = useState<File>()
  const [name, setName] = useState('')
  const choose = (chosen: File | undefined) => {
    setFile(chosen)
    setName((chosen && defaultNameOf(chosen.name)) ?? '')
  }
  const query = { type: 'file', name, sizeBytes: file?.size, network }
  const action = {
    command: command`publish ${`./${printable(file?.name ?? 'FILE')}`} --name ${name || 'NAME'} --network ${network}`,
    run: () => call('POST', 'upload', { query, body: file ?? new Blob() }),
    done: `Published ${name} in ${network}.`,
  }
  return (
    <Form button="Publish" isDanger={network === 'open'} action={action}>
      {network === 'open' ? (
        <p class="failure">This is the open network: anyone in the world can download the file.</p>
      ) : (
        <p>Only the members of {network} can see it.</p>
      )}
      <label class="field">
        File
        <input type="file" required onChange={(event) => choose(event.currentTarget.files?.[0])} />
      </label>
      <Field
        label="Name"
        value={name}
        onChange={setName}
        pattern="[\w+][\w+.\-]{0,127}"
        hint="Letters, digits, dots and hyphens. Using a name again publishes a new version."
      />
    </Form>
  )
}
