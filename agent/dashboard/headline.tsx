/** One sentence and one colour: that all is well, or the worst trouble with its button. The tab's title says the same. */
import { useEffect } from 'preact/hooks'
import type { Warning } from '../api/schemas.ts'
import { count } from '../cli/measures.ts'
import { FAILURES } from '../doctor/failures.ts'
import { useRootKeyTroubles } from '../members/blocks/root-key.tsx'
import { showDialog } from '../page/actions.tsx'
import { isReadOnly } from '../page/api.tsx'
import { isOffline } from '../page/live.tsx'
import type { BlockProps, Trouble } from '../page/network.tsx'
import { Button, capitalized, Row, Sentence } from '../page/parts.tsx'
import { useStore } from '../page/store.tsx'
import { useServiceTroubles } from '../routing/block.tsx'
import { useAppTroubles } from '../run/block.tsx'

export function Headline({ status, network }: BlockProps) {
  const offline = useStore(isOffline)
  // A service that is down here also has a warning, which says less.
  const warnings = (status.warnings ?? []).filter(({ code }) => code !== 'service.unhealthy')
  const troubles = [
    ...warnings.map(troubleOf),
    ...useServiceTroubles({ status, network }),
    ...useAppTroubles({ status, network }),
    ...useRootKeyTroubles(),
  ]
  const [worst, ...others] = offline
    ? []
    : troubles.sort((a, b) => Number(b.isDown) - Number(a.isDown) || Number(b.isOwn) - Number(a.isOwn))
  const { members = 0, nodes = 0 } = status.networks.find(({ name }) => name === network) ?? {}
  const text = offline
    ? `The agent is not responding${isReadOnly ? ', or no longer shares this page' : ''}. Showing the last known state.`
    : (worst?.text ?? 'All is well')
  const tone = offline || worst?.isDown ? 'bad' : worst ? 'warn' : 'good'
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
      <div class="tools">
        {worst && !isReadOnly && <Button onClick={worst.onClick}>{worst.button}</Button>}
        {others.length > 0 && <Button kind="link" onClick={() => showAll(troubles)}>{`${others.length} more`}</Button>}
      </div>
    </div>
  )
}

function troubleOf({ code, message, next }: Warning): Trouble {
  const text = capitalized(message)
  const advice = [`${text}.`, next].map((one) => (
    <p key={one}>
      <Sentence>{one}</Sentence>
    </p>
  ))
  return {
    isDown: FAILURES.has(code),
    isOwn: true,
    text,
    button: 'What to do',
    onClick: () => showDialog('What to do', advice),
  }
}

function showAll(troubles: Trouble[]): void {
  showDialog(
    'Needs attention',
    <ul class="rows wrapping">
      {troubles.map(({ isDown, text, button, onClick }) => (
        <Row
          key={text}
          tone={isDown ? 'bad' : 'warn'}
          name={<Sentence>{text}</Sentence>}
          tools={!isReadOnly && <Button onClick={onClick}>{button}</Button>}
        />
      ))}
    </ul>,
  )
}
