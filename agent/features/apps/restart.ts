/** Restarts an app as one piece of work, so that a client that goes away between the stop and the start does not leave it stopped. */
import { AgentError } from '../../base/error.ts'
import { idOf, type Placed } from './directory.ts'

/** For one replica to stop, and to become healthy again. */
const RESTART_MS_MAX = 15 * 60_000

type Ref = { ref: string; network?: string | undefined }
type Apps<View> = {
  onlySite(network: string | undefined): { network: { id: string } }
  reachable(ref: Ref): { instances: Placed[] }
  change(op: 'start' | 'stop', ref: Ref, signal: AbortSignal): Promise<{ instances: View[] }>
}

/** One replica after the other, so that the others go on serving. Takes no signal: once begun, it runs to its end. */
export async function restart<View>(api: Apps<View>, ref: Ref): Promise<{ instances: View[] }> {
  const network = api.onlySite(ref.network).network.id
  const instances: View[] = []
  const placed = api.reachable({ ...ref, network }).instances
  // Its start would be refused, and it would then stay stopped.
  const waiting = placed.find(({ state }) => state === 'waiting')
  if (waiting !== undefined)
    throw new AgentError('failed', `${waiting.name} is waiting, so nothing was changed: ${waiting.why}`)
  for (const instance of placed) {
    const [one, signal] = [{ ref: idOf(instance), network }, AbortSignal.timeout(RESTART_MS_MAX)]
    await api.change('stop', one, signal)
    instances.push(...(await api.change('start', one, signal)).instances)
  }
  return { instances }
}
