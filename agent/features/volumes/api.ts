/** The local API for volumes. Times are milliseconds since 1970, by the clock of the machine that took the snapshot. */
import { z } from 'zod'
import { name } from '../../../protocols/run/app.ts'
import { how } from '../../../protocols/volume/exchange.ts'
import { SIZE_BYTES_MAX, SIZE_BYTES_MIN } from '../../../protocols/volume/limits.ts'
import { label, snapshotName } from '../../../protocols/volume/volume.ts'
import { memberNamed } from '../../engine/networks/member-named.ts'
import { type Caller, networkFor } from '../../tools/api/caller.ts'
import { type Route, route } from '../../tools/api/route.ts'
import { copies, network, ref, type VolumeDone, volumeEvent, volumeView } from './schemas.ts'
import type { Volumes } from './volumes.ts'

type Sites = {
  /** The named network, or the only one. */
  siteOf: (network: string | undefined) => Volumes
  /** The named network, or the default one: for what neither creates, moves nor discards anything. */
  siteWith: (ref: string, network: string | undefined) => Volumes
  sitesOf: (network: string | undefined) => Volumes[]
}
type Work = Parameters<Volumes['copy']>[1]

export function volumeRoutes({ siteOf, siteWith, sitesOf }: Sites): Route[] {
  const at = (caller: Caller, input: { network?: string | undefined }) => siteOf(networkFor(caller, input.network))
  const having = (caller: Caller, input: { ref: string; network?: string | undefined }) =>
    siteWith(input.ref, networkFor(caller, input.network))
  const action = <Shape extends z.ZodRawShape>(
    verb: string,
    summary: string,
    shape: Shape,
    act: (
      volumes: Volumes,
      input: z.infer<z.ZodObject<Shape>> & { ref: string },
      work: Work,
    ) => Promise<Partial<VolumeDone> | undefined>,
  ) =>
    route({
      method: 'POST',
      path: `volumes/:ref/${verb}`,
      remote: 'admin',
      confines: true,
      summary,
      input: z.strictObject({ ref, network, ...shape }) as z.ZodType<Parameters<typeof act>[1] & { network?: string }>,
      answers: 'events',
      reply: volumeEvent,
      async handle({ input, caller, emit, signal }) {
        const volumes = verb === 'save' || verb === 'snapshot' ? having(caller, input) : at(caller, input)
        const { key } = volumes.volumeOf(input.ref)
        const step = (text: string) => emit({ type: 'step', text })
        const done = await act(volumes, { ...input, ref: key }, { step, signal, ...roomFor(caller) })
        const { takenMs, label: text, from, isComplete } = done ?? {}
        emit({ type: 'done', volume: volumes.view(key), takenMs, label: text, from, isComplete })
      },
    })
  return [
    route({
      method: 'GET',
      path: 'volumes',
      remote: 'read',
      confines: true,
      summary: 'List the volumes',
      input: z.strictObject({ network }),
      reply: z.object({ volumes: z.array(volumeView) }),
      handle: async ({ input, caller, signal }) => {
        const sites = sitesOf(networkFor(caller, input.network))
        return { volumes: (await Promise.all(sites.map((one) => one.listAll(signal)))).flat() }
      },
    }),
    route({
      method: 'GET',
      path: 'volumes/:ref',
      remote: 'read',
      confines: true,
      summary: 'Show a volume with its copies, snapshots and branches',
      input: z.strictObject({ ref, network }),
      reply: volumeView,
      handle: ({ input, caller }) => having(caller, input).view(input.ref),
    }),
    route({
      method: 'POST',
      path: 'volumes',
      remote: 'admin',
      confines: true,
      summary: 'Create a volume, attached on this node, by default with one copy',
      input: z.strictObject({
        name,
        network,
        copies: copies.optional(),
        sizeBytes: z.int().min(SIZE_BYTES_MIN).max(SIZE_BYTES_MAX),
      }),
      reply: volumeView,
      handle: ({ input, caller }) => at(caller, input).create(input, roomFor(caller)),
    }),
    route({
      method: 'DELETE',
      path: 'volumes/:ref',
      remote: 'admin',
      confines: true,
      summary: 'Delete a volume with all its copies, or one branch or named snapshot of it',
      input: z.strictObject({ ref, network, snapshot: snapshotName.optional(), anyway: z.literal('true').optional() }),
      reply: z.object({}),
      async handle({ input, caller, signal }) {
        const volumes = at(caller, input)
        if (input.snapshot === undefined)
          await volumes.remove(input.ref, { anyway: input.anyway !== undefined }, signal)
        else volumes.removeSnapshot(input.ref, input.snapshot)
        return {}
      },
    }),
    action(
      'attach',
      'Attach a volume on a member, by default this node',
      { how, node: z.string().max(128).optional() },
      (volumes, input, work) =>
        volumes.attach(input.ref, input.how, work, input.node && memberNamed(volumes.network, input.node).peerId),
    ),
    action(
      'save',
      'Wait until all that was written so far is on other members',
      { copies: copies.optional() },
      async (volumes, input, work) => {
        const request = { op: 'save', copies: input.copies ?? volumes.volumeOf(input.ref).copies } as const
        return (await volumes.askWriter(input.ref, request, work)).snapshot
      },
    ),
    action('snapshot', 'Take a snapshot that is kept until it is deleted', { label }, async (volumes, input, work) => {
      return (await volumes.askWriter(input.ref, { op: 'snapshot', label: input.label }, work)).snapshot
    }),
    action(
      'restore',
      'Return a volume to a snapshot; the reply names a snapshot of the state that it replaced',
      { snapshot: snapshotName },
      async (volumes, input, work) => {
        return (await volumes.askWriter(input.ref, { op: 'restore', snapshot: input.snapshot }, work)).snapshot
      },
    ),
  ]
}

/** The disk is shared with networks where a confined caller has no say, so its volumes get only `volume_room`. */
export function roomFor({ confinedTo }: Caller): Pick<Work, 'isConfined'> {
  return confinedTo === undefined ? {} : { isConfined: true }
}
