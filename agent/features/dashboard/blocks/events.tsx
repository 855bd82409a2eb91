/** The dashboard's list of events: the audit log as sentences, and when services and machines went down and came back, newest first. */
import { useEffect, useRef, useState } from 'preact/hooks'
import type { AuditEntry } from '../../network-admin/audit/schemas.ts'
import type { Uptime } from '../../uptime/schemas.ts'
import { actionsDone } from '../page/actions.tsx'
import { stream } from '../page/api.tsx'
import { hasArrived, isVisible, useLive } from '../page/live.tsx'
import type { BlockProps } from '../page/network.tsx'
import { ago, Card, Empty, Loading, nameOf, Rows } from '../page/parts.tsx'
import { useStore } from '../page/store.tsx'

/** Read at first, since the log is mostly routine; read at each poll; and shown. */
const ENTRIES = { read: 500, polled: 20, shown: 100 }
const POLL_MS = 3_000

/** `{who}` is the machine, and other words in braces are fields of the entry. Events without a sentence are routine. */
const SENTENCES: Readonly<Record<string, string>> = {
  'peer.admitted': '{who} connected',
  'peer.cut': 'A connection was closed: {why}',
  'peer.lied': '{who} sent wrong data: {why}',
  'access.refused': '{who} was refused: {why}',
  'api.admin': '{who} used this machine’s API: {why}',
  'token.created': 'The access token {name} was created',
  'token.removed': 'The access token {name} was removed',
  'dashboard.opened': 'A browser signed in to this dashboard',
  'dashboard.shared': 'This dashboard was shared, read-only',
  'dashboard.unshared': 'This dashboard is no longer shared',
  'member.joined': '{who} joined',
  'member.revoked': '{who} was revoked',
  'member.labelled': 'The labels of {who} changed',
  'member.renamed': '{who} was renamed (it {why})',
  'issuer.delegated': '{who} was given these rights: {why}',
  'issuer.revoked': '{who} lost its right to sign',
  'policy.changed': 'The policy changed to version {version}',
  'network.created': '{who} created {network}',
  'network.joined': 'This machine joined {network}',
  'network.left': 'This machine left {network}',
  'invitation.made': 'An invitation was created',
  'invitation.withdrawn': 'An invitation was cancelled',
  'root.exported': 'The root key was exported',
  'root.imported': 'The root key was imported',
  'root.removed': 'The root key was removed from this machine',
  'backup.made': 'This machine’s keys and settings were backed up',
  'instance.requested': '{who} asked this machine to {why}',
  'volume.requested': '{who} sent a request for a volume: {why}',
  'flow.served': '{who} used {service}',
}

const OUTAGES = {
  service: { up: 'is back up', down: 'went down' },
  member: { up: 'is back online', down: 'went offline' },
}

export function Events({ network }: BlockProps) {
  const [loaded, setEntries] = useState<AuditEntry[]>()
  const entries = loaded ?? []
  const [machine, setMachine] = useState('')
  const visible = useStore(isVisible)
  const done = useStore(actionsDone)
  const known = useRef<AuditEntry[]>([])
  // It polls, because a browser has only six connections to the agent for all its windows.
  useEffect(() => {
    if (!visible) return undefined
    const stop = new AbortController()
    let timer: ReturnType<typeof setTimeout>
    const poll = async () => {
      const all = await withNewEntries(known.current, stop.signal).catch(() => undefined)
      if (stop.signal.aborted) return
      timer = setTimeout(() => void poll(), POLL_MS)
      if (all === undefined) return
      known.current = all
      const told = all.filter(
        (entry) => Object.hasOwn(SENTENCES, entry.event) && (entry.network ?? network) === network,
      )
      setEntries(told.slice(-ENTRIES.shown).reverse())
    }
    void poll()
    return () => {
      stop.abort()
      clearTimeout(timer)
    }
  }, [visible, done])
  const changes = useLive<Uptime>('uptime')?.changes.filter((one) => one.network === network) ?? []
  const named = [
    ...entries.flatMap(({ peerId, name }) => (peerId && name) || []),
    ...changes.flatMap(({ kind, name }) => (kind === 'member' ? name : [])),
  ]
  const machines = [...new Set(named)].sort()
  const outages = changes
    .filter(({ kind, name }) => machine === '' || (kind === 'member' && name === machine))
    .map(({ at, kind, name, isUp }) => ({ at, text: `${name} ${OUTAGES[kind][isUp ? 'up' : 'down']}` }))
  const logged = entries
    .filter(({ name }) => machine === '' || name === machine)
    .map((entry) => ({ at: entry.at, text: sentenceOf(entry) }))
  const shown = [...logged, ...outages].sort((a, b) => b.at.localeCompare(a.at))
  const filter = (
    <select aria-label="Show the events of" value={machine} onChange={(event) => setMachine(event.currentTarget.value)}>
      <option value="">All machines</option>
      {machines.map((name) => (
        <option key={name}>{name}</option>
      ))}
    </select>
  )
  return (
    <Card title="Events" tools={filter}>
      {shown.length === 0 && (loaded && hasArrived('uptime') ? <Empty>Nothing has happened yet.</Empty> : <Loading />)}
      <Rows first={8}>
        {shown.map((entry, nth) => (
          <li key={nth} class="event">
            <span>{entry.text}</span>
            <time class="note" dateTime={entry.at} title={entry.at}>
              {ago(entry.at)}
            </time>
          </li>
        ))}
      </Rows>
    </Card>
  )
}

/** Oldest first. Reads the whole tail only if the last few lines do not reach back to what is known. */
async function withNewEntries(known: AuditEntry[], signal: AbortSignal): Promise<AuditEntry[]> {
  const tail = async (limit: number) => {
    const entries: AuditEntry[] = []
    for await (const entry of stream<AuditEntry>('GET', 'audit', { query: { limit }, signal })) entries.push(entry)
    return entries
  }
  const [latest, last] = [await tail(ENTRIES.polled), JSON.stringify(known.at(-1))]
  const at = latest.findLastIndex((entry) => JSON.stringify(entry) === last)
  return at < 0 ? await tail(ENTRIES.read) : [...known, ...latest.slice(at + 1)].slice(-ENTRIES.read)
}

function sentenceOf(entry: AuditEntry): string {
  const { event, name, peerId, address, count = 1 } = entry
  const fields: Record<string, unknown> = {
    ...entry,
    who: peerId ? nameOf({ name: name ?? null, peerId }) : (name ?? address ?? 'A machine'),
  }
  const sentence = (SENTENCES[event] ?? '').replace(/\{(\w+)\}/g, (_all, field: string) =>
    String((fields[field] ?? '…') as string),
  )
  return count > 1 ? `${sentence} (${count} times)` : sentence
}
