/** The dashboard's list of what is shared: one search over files, Nix builds and images, with the machines that hold each. */
import { useEffect, useRef, useState } from 'preact/hooks'
import { printable } from '../../../base/printable.ts'
import { Turns } from '../../../base/turns.ts'
import { count, showSize } from '../../../tools/cli/measures.ts'
import { defaultNameOf } from '../../artifacts/default-name.ts'
import type { MatchingFiles } from '../../artifacts/matching-files.ts'
import type { ArtifactDetail, ArtifactView, History, SearchResult } from '../../artifacts/schemas.ts'
import { isStrangers } from '../../artifacts/strangers.ts'
import type { ImageDetail, ImageView } from '../../oci/schemas.ts'
import type { ConfinedStatus } from '../../status/schemas.ts'
import type { PinList } from '../../storage/schemas.ts'
import { actionsDone, command, confirm, Field, Form, perform, showDialog } from '../page/actions.tsx'
import { at, call } from '../page/api.tsx'
import { isOffline, useLive, useLoaded, useThrottled } from '../page/live.tsx'
import type { BlockProps } from '../page/network.tsx'
import { ago, Button, Card, Copyable, dotted, Empty, Facts, Failure, Loading, nameOf, Row } from '../page/parts.tsx'
import { useStore } from '../page/store.tsx'
import { handOver, useTasks } from '../page/tasks.tsx'
import { unpin } from './storage.tsx'

const KINDS = ['All', 'Files', 'Nix', 'Images'] as const
const PAGE = 6
/** Of artifacts, and of images. The kind is filtered among these. */
const RESULTS_MAX = 200
const TYPING_MS = 200
/** Searches and holders can cost other machines work, so they follow changes only this often. */
const REFRESH_MS = { changed: 3_000, always: 20_000 }
/** The files that a row names. Its dialog has more. */
const MATCHES_IN_ROW = 2

type Listed = ArtifactView | ImageView

/** Rows ask for their holders one after another. */
const asking = new Turns()

export function Shared({ status, network = 'open' }: BlockProps) {
  const [typed, setTyped] = useState('')
  const [kind, setKind] = useState<(typeof KINDS)[number]>('All')
  const [limit, setLimit] = useState(PAGE)
  const field = useRef<HTMLInputElement>(null)
  const q = useThrottled(typed, TYPING_MS)
  const revision = useRevision(status)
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
      row: <Artifact key={one.cid + one.publisher.peerId + one.name} artifact={one} q={q} revision={revision} />,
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
      {error ? <Failure error={error} /> : !value && <Loading />}
      {value && !error && rows.length === 0 && (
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

/** Changes whenever what is shared, or who has it, may have. */
function useRevision(status: ConfinedStatus | undefined): string {
  const { artifacts, content, peers = [] } = status ?? {}
  const members = peers.flatMap(({ peerId, networks }) => (networks.some((one) => one !== 'open') ? peerId : []))
  const period = Math.floor(Date.now() / REFRESH_MS.always)
  const changes = [artifacts?.known, content?.blobs, content?.bytes, ...members.sort(), period].join()
  return `${useThrottled(changes, REFRESH_MS.changed)} ${useStore(actionsDone)} ${useStore(isOffline)}`
}

/**
 * Not in the open network: the agent would download from strangers, and so tell them what the user looks for. A new revision waits for the answer
 * to the last, or the rows at the end would never get their turn.
 */
function useDetail<Detail>(path: string, { network }: Listed, revision: string): Detail | undefined {
  const [asked, setAsked] = useState(revision)
  const ask = (signal: AbortSignal) => asking.take(() => call<Detail>('GET', path, { signal })).catch(() => undefined)
  const { value } = useLoaded(
    async (signal) => ({ asked, detail: network === 'open' ? undefined : await ask(signal) }),
    [asked, path],
  )
  useEffect(() => {
    if (value?.asked === asked) setAsked(revision)
  }, [value, revision])
  return value?.detail
}

/** Asking for the `detail` has brought the folder's list of files here. */
function useMatches({ cid, type, network }: ArtifactView, q: string, detail: ArtifactDetail | undefined) {
  const isAsked = type === 'folder' && q !== '' && detail !== undefined
  const ask = (signal: AbortSignal) =>
    call<MatchingFiles>('GET', at`artifacts/${cid}/files`, { query: { network, q }, signal })
  return useLoaded(
    async (signal) => (isAsked ? await ask(signal) : undefined),
    [isAsked, q, detail && holdersOf(detail)],
  ).value
}

function publisherOf(listed: Listed): string {
  return isStrangers(listed) ? `a stranger (${listed.publisher.peerId})` : nameOf(listed.publisher)
}

function Artifact({ artifact, q, revision }: { artifact: ArtifactView; q: string; revision: string }) {
  const { cid, name, type, sizeBytes, network } = artifact
  const detail = useDetail<ArtifactDetail>(at`artifacts/${cid}?network=${network}`, artifact, revision)
  const matches = useMatches(artifact, q, detail)
  const pins = useLive<PinList>('pins')?.pins
  const same = pins?.filter((one) => one.cid === cid) ?? []
  const pinned = same.findLast((one) => one.name === name && one.network === network) ?? same[0]
  const [isAsking, setAsking] = useState(false)
  const isPinning = (useTasks(cid).includes('pins') || isAsking) && pinned === undefined
  const pin = async () => {
    setAsking(true)
    await perform({
      command: command`pin ${cid}`,
      run: () => handOver('pins', { ref: cid, network }),
      done: `This machine now keeps a copy of ${name}${isStrangers(artifact) ? `, from ${publisherOf(artifact)}` : ''}.`,
    })
    setAsking(false)
  }
  const title = (
    <Button kind="link" onClick={() => showDialog(name, <Details artifact={artifact} q={q} />)}>
      {name}
    </Button>
  )
  const tools = !artifact.own && pins && (
    <Button of={name} isBusy={isPinning} onClick={pinned ? () => unpin(pinned, same) : pin}>
      {pinned ? 'Unpin' : isPinning ? 'Pinning…' : 'Pin'}
    </Button>
  )
  const note = dotted(
    type,
    showSize(sizeBytes),
    matches && matches.total > 0 && `has ${matchesOf(matches, MATCHES_IN_ROW)}`,
    detail && holdersOf(detail),
    isStrangers(artifact) && 'from a stranger',
  )
  return <Row name={title} note={note} tools={tools} />
}

function holdersOf({ holders }: ArtifactDetail): string {
  const names = holders.flatMap((one) => {
    const caveat = one.copy === 'partial' ? ' (part)' : one.connected || one.own ? '' : ' (offline)'
    return nameOf(one) + caveat
  })
  return names.length > 0 ? `on ${names.join(', ')}` : 'on no machine'
}

function matchesOf({ paths, total }: MatchingFiles, shown = paths.length): string {
  return `${paths.slice(0, shown).join(', ')}${total > shown ? ` and ${total - shown} more` : ''}`
}

function Details({ artifact, q }: { artifact: ArtifactView; q: string }) {
  const { cid, name, type, network, publisher, description, sizeBytes, issued, own } = artifact
  const revision = useRevision(useLive<ConfinedStatus>('status'))
  const detail = useDetail<ArtifactDetail>(at`artifacts/${cid}?network=${network}`, artifact, revision)
  const matches = useMatches(artifact, q, detail)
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
          ['Matching files', matches && matches.total > 0 && matchesOf(matches)],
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
    run() {
      // Only the browser has the file, so this is the one thing that a reload would end.
      const warn = (event: Event) => event.preventDefault()
      window.addEventListener('beforeunload', warn)
      const uploading = call('POST', 'upload', { query, body: file ?? new Blob() })
      return uploading.finally(() => window.removeEventListener('beforeunload', warn))
    },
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
