/** One sentence and one colour: that all is well, or the worst trouble with its button. The agent decides which; the tab's title says the same. */
import { useEffect } from 'preact/hooks'
import { count } from '../../../tools/cli/measures.ts'
import type { Health, Trouble } from '../../../tools/health/schemas.ts'
import { showDialog } from '../page/actions.tsx'
import { isReadOnly } from '../page/api.tsx'
import { isOffline, useLive } from '../page/live.tsx'
import type { BlockProps } from '../page/network.tsx'
import { Button, Copyable, capitalized, Row, Sentence, type Tone } from '../page/parts.tsx'
import { useStore } from '../page/store.tsx'
import { showLogs } from './apps.tsx'
import { showNewNetwork } from './machines.tsx'
import { showWhy } from './services.tsx'

const TONES: Record<Health['health'] | Trouble['severity'], Tone> = {
  healthy: 'good',
  checking: 'off',
  notice: 'off',
  warning: 'warn',
  down: 'bad',
}

export function Headline({ status, network }: BlockProps) {
  const offline = useStore(isOffline)
  const { health, warnings, notices } = status
  // Nothing can be called well before there is a network, or before its members have been heard from.
  const first = warnings[0] ?? notices.find(({ code }) => code === 'network.first-step' || code === 'network.checking')
  const all = [...warnings, ...notices]
  // A notice stands below the headline, unless it would distract from a warning.
  const second = warnings.length === 0 ? notices.find((one) => one !== first) : undefined
  const more = all.filter((one) => one !== first && one !== second).length
  const { members = 0, nodes = 0 } = status.networks.find(({ name }) => name === network) ?? {}
  const text = offline
    ? `The agent is not responding${isReadOnly ? ', or no longer shares this page' : ''}. Showing the last known state.`
    : first
      ? textOf(first)
      : 'All is well'
  const tone = offline ? 'bad' : TONES[first?.severity ?? health]
  useEffect(() => {
    document.title = `${text} – undernet`
  }, [text])
  return (
    <div class={`headline ${tone}`}>
      <span class={`dot ${tone}`} />
      <p aria-live="polite">
        <Sentence>{text}</Sentence>{' '}
        {tone === 'good' && members > 0 && <span class="note">{`${count(members, 'machine')}, ${nodes} online`}</span>}
      </p>
      {!offline && (
        <div class="tools">
          {first && <Remedy trouble={first} isNew={network === undefined} />}
          {more > 0 && (
            <Button kind="link" onClick={() => showDialog('Needs attention', <All />)}>{`${more} more`}</Button>
          )}
        </div>
      )}
      {!offline && second && (
        <div class="aside">
          <Sentence>{textOf(second)}</Sentence>
          <Remedy trouble={second} />
        </div>
      )}
    </div>
  )
}

/** A name keeps its case. */
function textOf({ message, about }: Trouble): string {
  return about && message.startsWith(about.name) ? message : capitalized(message)
}

function All() {
  const { warnings = [], notices = [] } = useLive<Health>('status') ?? {}
  const all = [...warnings, ...notices]
  if (all.length === 0) return <p>Nothing any more.</p>
  return (
    <ul class="rows wrapping">
      {all.map((one) => (
        <Row
          key={`${one.network} ${one.message}`}
          tone={TONES[one.severity]}
          name={<Sentence>{textOf(one)}</Sentence>}
          tools={<Remedy trouble={one} />}
        />
      ))}
    </ul>
  )
}

/** `isNew`: this machine is in no closed network. */
function Remedy({ trouble, isNew = false }: { trouble: Trouble; isNew?: boolean }) {
  const { code, about, network = '' } = trouble
  if (isReadOnly || code === 'network.checking') return null
  if (isNew && ['network.first-step', 'peers.none'].includes(code))
    return <Button onClick={showNewNetwork}>Get started</Button>
  if (about?.kind === 'service') return <Button onClick={() => showWhy(about.name, network)}>Why?</Button>
  if (about?.id !== undefined && code !== 'instance.offline') {
    const { id, name } = about
    return <Button onClick={() => showLogs({ id, network }, name)}>Logs</Button>
  }
  const label = code === 'root.not-exported' ? 'Save a copy' : 'What to do'
  return <Button onClick={() => showDialog('What to do', <Advice {...trouble} />)}>{label}</Button>
}

function Advice(trouble: Trouble) {
  const { next } = trouble
  const commands = next.split('`').filter((part, nth) => nth % 2 === 1 && /^(sudo|agent) /.test(part))
  return (
    <>
      {[`${textOf(trouble)}.`, next].map((one) => (
        <p key={one}>
          <Sentence>{one}</Sentence>
        </p>
      ))}
      {commands.length === 1 && <Copyable>{commands[0] ?? ''}</Copyable>}
    </>
  )
}
