/** Work that the agent does for the page, and goes on with when the page is gone: see dashboard/tasks.ts. */
import { useEffect } from 'preact/hooks'
import { AgentError } from '../../../base/error.ts'
import type { Task, TaskList } from '../schemas.ts'
import { actionsDone, notify } from './actions.tsx'
import { errorOf, finish, isReadOnly } from './api.tsx'
import { liveStore, useLive } from './live.tsx'

const PATH = 'dashboard/tasks'
/** The ids of the tasks that this tab has seen under way, and not seen end. They outlast a reload. */
const AWAITED_KEY = 'undernet.tasks'

/** The paths of the requests that are under way for this reference, such as `pins`. */
export function useTasks(ref: string): string[] {
  const tasks = useLive<TaskList>(isReadOnly ? undefined : PATH)?.tasks ?? []
  return tasks.flatMap((one) => (one.state === 'running' && one.ref === ref ? one.path : []))
}

/** Tells how the tasks ended that were under way when the page was reloaded. */
export function useOutcomes(): void {
  const tasks = useLive<TaskList>(isReadOnly ? undefined : PATH)?.tasks
  useEffect(() => {
    if (tasks === undefined) return
    for (const { id, state, error } of tasks) {
      if (state === 'running' || !inherited.delete(id)) continue
      if (error) notify({ error: errorOf({ error }) })
      actionsDone.set(actionsDone.value + 1)
    }
    sessionStorage.setItem(AWAITED_KEY, tasks.flatMap(({ id, state }) => (state === 'running' ? id : [])).join())
  }, [tasks])
}

const inherited = new Set(sessionStorage.getItem(AWAITED_KEY)?.split(','))

/** As `finish`, but hangs up once the agent lists the work, since a browser has only six connections to it. @throws {AgentError} */
export async function handOver(path: string, body: { ref: string; network: string }): Promise<void> {
  const store = liveStore<TaskList>(PATH)
  const hangUp = new AbortController()
  const ended = Promise.withResolvers<void>()
  let id: string | undefined
  const look = () => {
    const tasks = store.value?.tasks ?? []
    id ??= tasks.find((one) => one.state === 'running' && one.path === path && one.ref === body.ref)?.id
    if (id === undefined) return
    hangUp.abort()
    const task: Task | undefined = tasks.find((one) => one.id === id)
    if (task === undefined) ended.reject(new AgentError('failed', 'the agent was restarted before it had finished'))
    else if (task.error) ended.reject(errorOf({ error: task.error }))
    else if (task.state === 'done') ended.resolve()
  }
  const unlisten = store.listen(look)
  finish(path, body, hangUp.signal).then(
    ended.resolve,
    (error: unknown) => hangUp.signal.aborted || ended.reject(error),
  )
  await ended.promise.finally(unlisten)
}
