/** The dashboard's page: the headline, and the list of blocks that features bring. Files that end in .tsx run in the browser. */
import { render } from 'preact'
import { useEffect, useState } from 'preact/hooks'
import type { ConfinedStatus } from '../../status/schemas.ts'
import { Apps } from '../blocks/apps.tsx'
import { Shared } from '../blocks/artifacts.tsx'
import { Events } from '../blocks/events.tsx'
import { Headline } from '../blocks/headline.tsx'
import { FirstNetwork, Machines } from '../blocks/machines.tsx'
import { Permissions } from '../blocks/permissions.tsx'
import { Services } from '../blocks/services.tsx'
import { Disk } from '../blocks/storage.tsx'
import { Transfers } from '../blocks/transfers.tsx'
import { Volumes } from '../blocks/volumes.tsx'
import { Vpn } from '../blocks/vpn.tsx'
import { Overlays } from './actions.tsx'
import { isReadOnly, refusal, signIn } from './api.tsx'
import { isOffline, useLive } from './live.tsx'
import { Copyable, Failure } from './parts.tsx'
import { useStore } from './store.tsx'
import { useOutcomes } from './tasks.tsx'

const NETWORK_KEY = 'undernet.network'
/** A read-only page that has been cut off for this long hides its data: it may no longer be shared. Longer than the agent takes to restart. */
const STALE_MS_MAX = 20_000

function Page() {
  const refused = useStore(refusal)
  return refused === undefined ? <Dashboard /> : <SignedOut error={refused} />
}

function Dashboard() {
  const status = useLive<ConfinedStatus>('status')
  const offline = useStore(isOffline)
  const [chosen, choose] = useState(localStorage.getItem(NETWORK_KEY))
  const names = status?.networks.filter(({ kind }) => kind === 'closed').map(({ name }) => name) ?? []
  const network = names.find((name) => name === chosen) ?? names[0]
  useEffect(() => localStorage.setItem(NETWORK_KEY, chosen ?? ''), [chosen])
  useOutcomes()
  const [isStale, setStale] = useState(false)
  useEffect(() => {
    setStale(false)
    const timer = offline && isReadOnly ? setTimeout(() => setStale(true), STALE_MS_MAX) : undefined
    return () => clearTimeout(timer)
  }, [offline])
  if (status === undefined || isStale)
    return (
      <main class="alone">
        <h1>{offline ? 'The agent is not responding' : 'Loading…'}</h1>
        {offline && isReadOnly && <p>It may be offline, or no longer share this page.</p>}
      </main>
    )
  const props = { status, network }
  return (
    <>
      <header>
        <div class="brand">
          <h1>undernet</h1>
          {names.length > 1 ? (
            <select aria-label="Network" value={network} onChange={(event) => choose(event.currentTarget.value)}>
              {names.map((name) => (
                <option key={name}>{name}</option>
              ))}
            </select>
          ) : (
            <span class="name">{network}</span>
          )}
          <span class="note">
            on {status.networks.find(({ name }) => name === network)?.member?.name ?? status.name}
            {isReadOnly && ', read-only'}
          </span>
        </div>
        <Headline {...props} />
      </header>
      <main class={`blocks ${offline ? 'stale' : ''}`} key={network}>
        {network === undefined ? <FirstNetwork /> : <Machines status={status} network={network} />}
        <Transfers />
        {network !== undefined && <Services status={status} network={network} />}
        {!isReadOnly && <Shared {...props} />}
        <Apps {...props} />
        <Volumes {...props} />
        <Vpn {...props} />
        {status.content && <Disk content={status.content} />}
        {!isReadOnly && <Events {...props} />}
        {!isReadOnly && network !== undefined && <Permissions status={status} network={network} />}
      </main>
      <Overlays />
    </>
  )
}

function SignedOut({ error }: { error: Error }) {
  useEffect(() => {
    document.title = 'undernet'
  }, [])
  return (
    <main class="alone">
      <h1>undernet</h1>
      <Failure error={error} />
      <Copyable>{isReadOnly ? 'agent dashboard --share' : 'agent dashboard'}</Copyable>
    </main>
  )
}

// A new link differs only in its fragment, so pasting it into an open tab loads nothing by itself.
window.addEventListener('hashchange', () => location.reload())
await signIn()
render(<Page />, document.body)
