/** Dialogs and actions. Every action names the command that does the same, and one that destroys something asks first. */
import type { ComponentChildren } from 'preact'
import { useId, useLayoutEffect, useRef, useState } from 'preact/hooks'
import { shellWord } from '../../../base/printable.ts'
import { Button, Copyable, Failure } from './parts.tsx'
import { Store, useStore } from './store.tsx'

const NOTICE_MS = 8_000

export type Action<Reply = unknown> = {
  command: string
  run: () => Promise<Reply>
  /** What to say afterwards, as a sentence. */
  done: string | ((reply: Reply) => string)
}

type Notice = { text: ComponentChildren; command?: string } | { error: Error }

const dialog = new Store<{ title: string; content: ComponentChildren; key: object } | undefined>(undefined)
/** Counts the actions that have succeeded, so that blocks can reload at once. */
export const actionsDone = new Store(0)
const notice = new Store<Notice | undefined>(undefined)

/** A command line with its arguments quoted: command`pin ${name}`. */
export function command(parts: TemplateStringsArray, ...values: (string | number)[]): string {
  return `agent ${String.raw(parts, ...values.map((value) => shellWord(String(value))))}`
}

/** Replaces the open dialog, if there is one. */
export function showDialog(title: string, content: ComponentChildren): void {
  dialog.set({ title, content, key: {} })
}

export function closeDialog(): void {
  dialog.set(undefined)
}

/** An error stays until it is dismissed. */
export function notify(next: Notice): void {
  notice.set(next)
  if ('text' in next) setTimeout(() => notice.value === next && notice.set(undefined), NOTICE_MS)
}

/** Runs an action without asking. */
export async function perform(action: Action): Promise<void> {
  const { command, run } = action
  closeDialog()
  notice.set({ text: 'Working…', command })
  await run().then(
    (reply) => succeed(action, reply),
    (error: Error) => notify({ error }),
  )
}

function succeed<Reply>({ done, command }: Action<Reply>, reply: Reply): void {
  notify({ text: typeof done === 'string' ? done : done(reply), command })
  actionsDone.set(actionsDone.value + 1)
}

/** Asks first, for an action that destroys something. */
export function confirm(question: string, text: string, button: string, action: Action): void {
  showDialog(
    question,
    <Form button={button} isDanger action={action}>
      <p>{text}</p>
    </Form>,
  )
}

type FormProps<Reply> = { button: string; isDanger?: boolean; action: Action<Reply>; children?: ComponentChildren }

/** The body of a dialog that ends in an action. It stays open if that fails. */
export function Form<Reply>({ button, isDanger = false, action, children }: FormProps<Reply>) {
  const [state, setState] = useState<'ready' | 'working' | Error>('ready')
  const submit = (event: Event) => {
    event.preventDefault()
    if (state === 'working') return
    setState('working')
    const shown = dialog.value
    const succeeded = (reply: Reply) => {
      if (dialog.value === shown) closeDialog()
      succeed(action, reply)
    }
    action.run().then(succeeded, (error: Error) => (dialog.value === shown ? setState(error) : notify({ error })))
  }
  return (
    <form onSubmit={submit}>
      {children}
      <p class="note">The same in a terminal:</p>
      <Copyable>{action.command}</Copyable>
      {state instanceof Error && <Failure error={state} />}
      <div class="buttons">
        <Button onClick={closeDialog}>Cancel</Button>
        <button type="submit" class={isDanger ? 'danger' : 'main'} aria-disabled={state === 'working'}>
          {state === 'working' ? 'Working…' : button}
        </button>
      </div>
    </form>
  )
}

type FieldProps = {
  label: string
  value: string
  onChange: (value: string) => void
  pattern: string
  hint: string
  list?: string
}

export function Field({ label, value, onChange, hint, ...rest }: FieldProps) {
  const id = useId()
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <input
        id={id}
        type="text"
        required
        title={hint}
        autocomplete="off"
        autocapitalize="off"
        aria-describedby={`${id}-hint`}
        value={value}
        onInput={(event) => onChange(event.currentTarget.value)}
        {...rest}
      />
      <span id={`${id}-hint`} class="note">
        {hint}
      </span>
    </div>
  )
}

/** For the names of machines, services and networks. */
export const NAME_FIELD = {
  pattern: '[a-z0-9]([a-z0-9\\-]{0,61}[a-z0-9])?',
  hint: 'Lowercase letters, digits and hyphens, with no hyphen at the start or the end.',
}

/** Drawn once, at the end of the page. The browser's own dialog keeps the focus inside, and returns it afterwards. */
export function Overlays() {
  const [shown, said] = [useStore(dialog), useStore(notice)]
  const element = useRef<HTMLDialogElement>(null)
  useLayoutEffect(() => {
    // Reopened for each dialog, so that the focus starts at its top.
    element.current?.close()
    if (shown !== undefined) element.current?.showModal()
  }, [shown])
  return (
    <>
      <dialog
        ref={element}
        aria-labelledby="dialog-title"
        onClose={({ currentTarget }) => currentTarget.open || closeDialog()}
      >
        {shown && (
          <div key={shown.key}>
            <div class="card-head">
              <h2 id="dialog-title">{shown.title}</h2>
              <Button kind="link" onClick={closeDialog}>
                Close
              </Button>
            </div>
            {shown.content}
          </div>
        )}
      </dialog>
      <div role="status">
        {said && (
          <div class="notice">
            {'error' in said ? (
              <Failure error={said.error} />
            ) : (
              <p>
                {said.text} {said.command && <code>{said.command}</code>}
              </p>
            )}
            <Button kind="link" onClick={() => notice.set(undefined)}>
              Dismiss
            </Button>
          </div>
        )}
      </div>
    </>
  )
}
