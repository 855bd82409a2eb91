/** The small parts that blocks are made of. Colour never carries meaning alone: every dot and bar has words beside it. */
import type { ComponentChildren } from 'preact'
import { useId, useState } from 'preact/hooks'
import { AgentError } from '../../../base/error.ts'
import { showShortDuration } from '../../../tools/cli/measures.ts'

export type Tone = 'good' | 'warn' | 'bad' | 'off'
type Children = { children?: ComponentChildren }

export function Card({ title, tools, children }: Children & { title: string; tools?: ComponentChildren }) {
  const id = useId()
  return (
    <section class="card" aria-labelledby={id}>
      <div class="card-head">
        <h2 id={id}>{title}</h2>
        {tools}
      </div>
      {children}
    </section>
  )
}

type RowProps = Children & { tone?: Tone; name: ComponentChildren; note?: ComponentChildren; tools?: ComponentChildren }

/** One item of a `.rows` list. Children go below it, in full width. */
export function Row({ tone, name, note, tools, children }: RowProps) {
  return (
    <li>
      <div class="row">
        {tone && <span class={`dot ${tone}`} />}
        <div class="row-text">
          <div class="name">{name}</div>
          {note && <div class="note">{note}</div>}
        </div>
        {tools && <div class="tools">{tools}</div>}
      </div>
      {children}
    </li>
  )
}

/** A list that shows its first items, and the rest on request. */
export function Rows({ first = 6, children }: { first?: number; children: ComponentChildren[] }) {
  const [isOpen, setOpen] = useState(false)
  const isLong = children.length > first + 1
  return (
    <>
      <ul class="rows">{isLong && !isOpen ? children.slice(0, first) : children}</ul>
      {isLong && (
        <button type="button" class="link more" aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
          {isOpen ? 'Show fewer' : `Show ${children.length - first} more`}
        </button>
      )}
    </>
  )
}

/** `of` names the item for screen readers, where each row has the same buttons. */
export function Button(props: {
  children: string
  of?: string
  kind?: 'main' | 'danger' | 'link'
  /** While its work is under way, it does nothing. */
  isBusy?: boolean
  onClick: () => unknown
}) {
  const { children, of, kind, isBusy = false, onClick } = props
  // The second half of a double click could hit what the first has turned the button into.
  const click = ({ detail }: MouseEvent) => void (isBusy || detail > 1 || onClick())
  return (
    <button
      type="button"
      class={kind}
      aria-label={of && `${children} ${of}`}
      aria-disabled={isBusy || undefined}
      onClick={click}
    >
      {children}
    </button>
  )
}

/** Shares are from 0 to 1, and drawn side by side. */
export function Bar({ label, shares }: { label: string; shares: { share: number; class: string }[] }) {
  const percent = Math.round(100 * Math.min(1, sum(shares.map(({ share }) => share))))
  return (
    <div class="bar" role="progressbar" aria-label={label} aria-valuenow={percent}>
      {shares.map((one, nth) => (
        <span key={nth} class={one.class} style={{ width: `${100 * one.share}%` }} />
      ))}
    </div>
  )
}

/** The agent's sentences put commands in backticks. */
export function Sentence({ children }: { children: string }) {
  return <>{children.split('`').map((part, nth) => (nth % 2 === 1 ? <code key={nth}>{part}</code> : part))}</>
}

export function Failure({ error }: { error: Error }) {
  return (
    <p class="failure" role="alert">
      <Sentence>{`${capitalized(error.message)}. ${(error instanceof AgentError && error.next) || ''}`}</Sentence>
    </p>
  )
}

/** Text to paste into a terminal. */
export function Copyable({ children, label = 'command' }: { children: string; label?: string }) {
  const [isCopied, setCopied] = useState(false)
  const copy = () => navigator.clipboard.writeText(children).then(() => setCopied(true))
  return (
    <div class="copyable">
      <code>{children}</code>
      {window.isSecureContext && (
        <Button of={label} onClick={copy}>
          {isCopied ? 'Copied' : 'Copy'}
        </Button>
      )}
    </div>
  )
}

/** Pairs without a value are left out. */
export function Facts({ children }: { children: [string, ComponentChildren][] }) {
  return (
    <dl>
      {children.flatMap(([name, value]) =>
        value ? [<dt key={name}>{name}</dt>, <dd key={`${name} is`}>{value}</dd>] : [],
      )}
    </dl>
  )
}

export function Empty({ children }: { children: string }) {
  return (
    <p class="empty">
      <Sentence>{children}</Sentence>
    </p>
  )
}

export function Loading() {
  return <Empty>Loading…</Empty>
}

/** `3 min ago`, from a date or from milliseconds since 1970. */
export function ago(time: string | number): string {
  const seconds = (Date.now() - new Date(time).getTime()) / 1_000
  return seconds < 5 ? 'just now' : `${showShortDuration(seconds)} ago`
}

/** Joins the parts that are present with dots. */
export function dotted(...parts: (string | false | null | undefined)[]): string {
  return parts.filter(Boolean).join(' · ')
}

export function capitalized(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1)
}

export function sum(numbers: number[]): number {
  return numbers.reduce((total, one) => total + one, 0)
}

/** A node as people know it: by its name, or by the end of its peer id. */
export function nameOf({ name, peerId }: { name: string | null; peerId: string }): string {
  return name ?? `…${peerId.slice(-6)}`
}
