/** Learns from Podman's events when containers end, over one connection for all of them. */
import { setTimeout as delay } from 'node:timers/promises'
import { linesOf, type Podman } from '../podman/podman.ts'

const RECONNECT_MS = 2_000
/** Podman answers before it has begun to follow its log, so events are asked for from a little earlier. */
const OVERLAP = '3s'

type Listeners = {
  onEnded: (container: string) => void
  /** Events may have been missed. */
  onGap: () => void
}

/** Watches the containers with a label until the signal fires. The connection keeps Podman's service running. Never rejects. */
export async function watchContainers(
  podman: Podman,
  label: string,
  { onEnded, onGap }: Listeners,
  signal: AbortSignal,
): Promise<void> {
  const query = { stream: true, since: OVERLAP, filters: { type: ['container'], event: ['died'], label: [label] } }
  for (let isFirst = true; !signal.aborted; isFirst = false) {
    try {
      const events = await podman.stream('GET', '/events', { query, signal })
      if (!isFirst) onGap()
      for await (const { Actor } of linesOf<{ Actor: { Attributes: { name: string } } }>(events))
        onEnded(Actor.Attributes.name)
    } catch {
      // The host's sweep reports an engine that is down.
      if (!signal.aborted) onGap()
    }
    await delay(RECONNECT_MS, undefined, { signal }).catch(() => undefined)
  }
}
