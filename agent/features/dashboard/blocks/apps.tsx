/** The dashboard's apps: each container with its state, and its logs and restart in the same row. */
import { useEffect, useLayoutEffect, useRef, useState } from 'preact/hooks'
import { printable } from '../../../base/printable.ts'
import { count } from '../../../tools/cli/measures.ts'
import { endingOf, isAiling, isOver } from '../../apps/ending.ts'
import type { InstanceList, InstanceView, LogLine } from '../../apps/schemas.ts'
import { command, confirm, perform, showDialog } from '../page/actions.tsx'
import { at, call, isReadOnly, stream } from '../page/api.tsx'
import { useLive } from '../page/live.tsx'
import { absenceOf, type BlockProps } from '../page/network.tsx'
import { ago, Button, Card, Copyable, dotted, Failure, Row, Rows, type Tone } from '../page/parts.tsx'
import { useTasks } from '../page/tasks.tsx'

const TAIL_LINES = 200
/** Of the log that is kept on the page. */
const LOG_LENGTH_MAX = 64 * 1024
/** Colours and cursor movements. */
const ESCAPES = /\p{Cc}\[[\d;?]*[A-Za-z]/gu

/** Of the states that are no trouble. */
const TONES: Partial<Record<InstanceView['state'], Tone>> = {
  starting: 'warn',
  running: 'good',
  healthy: 'good',
  unknown: 'warn',
}

export function Apps({ status, network }: BlockProps) {
  const instances = useInstances().filter((one) => one.network === network)
  if (instances.length === 0) return null
  return (
    <Card title="Apps">
      <Rows>
        {instances.map((one) => (
          <App
            key={one.id}
            instance={one}
            absence={absenceOf(status, one.peerId)}
            isAlone={instances.every((other) => other === one || other.name !== one.name)}
          />
        ))}
      </Rows>
    </Card>
  )
}

function useInstances(): InstanceView[] {
  return useLive<InstanceList>('instances')?.instances.filter(({ replaced }) => !replaced) ?? []
}

function toneOf(instance: InstanceView, absence: string): Tone {
  if (instance.online || isOver(instance)) return isAiling(instance) ? 'bad' : (TONES[instance.state] ?? 'off')
  return absence === 'offline' ? 'bad' : 'off'
}

function App({ instance, absence, isAlone }: { instance: InstanceView; absence: string; isAlone: boolean }) {
  const { id, name, slot, network, node, online, since, restarts, source, why } = instance
  const ref = isAlone ? name : `${name}.${slot}`
  const change = (verb: string) => call('POST', at`instances/${id}/${verb}`, { body: { network } })
  const stopping = command`stop ${ref} --network ${network}`
  const starting = command`start ${ref} --network ${network}`
  const start = () => perform({ command: starting, run: () => change('start'), done: `Started ${ref}.` })
  const stop = () =>
    confirm(`Stop ${ref}?`, 'Its volumes are kept, and you can start it again.', 'Stop', {
      command: stopping,
      run: () => change('stop'),
      done: `Stopped ${ref}.`,
    })
  const restart = () =>
    confirm(`Restart ${ref}?`, 'Its open connections are closed.', 'Restart', {
      command: command`restart ${ref} --network ${network}`,
      run: () => change('restart'),
      done: `Restarted ${ref}.`,
    })
  const isUp = !isOver(instance)
  const tasks = useTasks(id)
  const isBusy = tasks.length > 0
  const tools = !isReadOnly && (
    <>
      <Button of={ref} onClick={() => showLogs(instance, ref)}>
        Logs
      </Button>
      {isUp && (
        <Button of={ref} isBusy={isBusy} onClick={restart}>
          Restart
        </Button>
      )}
      <Button of={ref} isBusy={isBusy && !isUp} onClick={isUp ? stop : start}>
        {isUp ? 'Stop' : 'Start'}
      </Button>
    </>
  )
  const note = dotted(
    tasks.some((path) => path.endsWith('/restart')) && 'being restarted',
    online ? `${endingOf(instance)} on ${node}` : `${node} is ${absence}`,
    why,
    ago(since),
    restarts > 0 && count(restarts, 'restart'),
    source,
  )
  return <Row tone={toneOf(instance, absence)} name={ref} note={note} tools={tools} />
}

export function showLogs({ id, network }: Pick<InstanceView, 'id' | 'network'>, ref: string): void {
  showDialog(
    `Logs of ${ref}`,
    <>
      <Log id={id} network={network} />
      <Copyable>{command`logs ${ref} --follow --network ${network}`}</Copyable>
    </>,
  )
}

function Log({ id, network }: { id: string; network: string }) {
  const [text, setText] = useState('')
  const [error, setError] = useState<Error>()
  const box = useRef<HTMLPreElement>(null)
  const isAtEnd = useRef(true)
  useEffect(() => {
    const stop = new AbortController()
    const follow = async () => {
      const decoder = new TextDecoder()
      const options = { query: { network, follow: true, tail: TAIL_LINES }, signal: stop.signal, isExact: true }
      for await (const line of stream<LogLine>('GET', at`instances/${id}/logs`, options)) {
        if (line.type !== 'output') continue
        const more = decoder.decode(
          Uint8Array.from(atob(line.data), (one) => one.charCodeAt(0)),
          { stream: true },
        )
        setText((before) => (before + more).slice(-LOG_LENGTH_MAX))
      }
    }
    follow().catch((failure: Error) => stop.signal.aborted || setError(failure))
    return () => stop.abort()
  }, [])
  useLayoutEffect(() => {
    if (isAtEnd.current) box.current?.scrollTo(0, box.current.scrollHeight)
  }, [text])
  const scrolled = ({ scrollTop, clientHeight, scrollHeight }: HTMLElement) => {
    isAtEnd.current = scrollTop + clientHeight >= scrollHeight - 1
  }
  return (
    <>
      <pre
        ref={box}
        class="log"
        role="log"
        aria-label="Output"
        // biome-ignore lint/a11y/noNoninteractiveTabindex: it scrolls, also by keyboard
        tabIndex={0}
        onScroll={(event) => scrolled(event.currentTarget)}
      >
        {text.replace(ESCAPES, '').replace(/[^ \t\n]+/g, printable) || 'No output yet.'}
      </pre>
      {error && <Failure error={error} />}
    </>
  )
}
