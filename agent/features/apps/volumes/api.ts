/** The local API for the plain volumes of all members (directories that Podman keeps, without snapshots or copies), and for what applies to both kinds. */
import { z } from 'zod'
import { name } from '../../../../protocols/run/app.ts'
import { networkFor } from '../../../tools/api/caller.ts'
import { type Route, route } from '../../../tools/api/route.ts'
import { roomFor } from '../../volumes/api.ts'
import { network, node, setEvent, setRequest, volumeList } from '../../volumes/list-schemas.ts'
import type { VolumeRequests } from './requests.ts'

export function volumeRoutes(api: VolumeRequests): Route[] {
  return [
    route({
      method: 'POST',
      path: 'volumes/:ref/set',
      remote: 'admin',
      confines: true,
      summary: 'Grow a volume or change its number of copies; a plain volume becomes a replicated one',
      input: setRequest,
      answers: 'events',
      reply: setEvent,
      async handle({ input, caller, emit, signal }) {
        const work = { step: (text: string) => emit({ type: 'step', text }), signal, ...roomFor(caller) }
        emit(await api.set({ ...input, network: networkFor(caller, input.network) }, work))
      },
    }),
    route({
      method: 'GET',
      path: 'plain-volumes',
      remote: 'read',
      asksPeers: true,
      confines: true,
      summary: 'List the plain volumes of the members that have run:host, or of any one',
      input: z.strictObject({ network, node: node.optional() }),
      reply: volumeList,
      handle: ({ input, caller, signal }) => api.list(networkFor(caller, input.network), input.node, signal),
    }),
    route({
      method: 'DELETE',
      path: 'plain-volumes/:name',
      remote: 'admin',
      confines: true,
      summary: 'Delete a plain volume that no app uses; the reply is empty if there was none',
      input: z.strictObject({ name, network, node }),
      reply: volumeList,
      handle: ({ input, caller, signal }) =>
        api.remove(input.name, networkFor(caller, input.network), input.node, signal),
    }),
    route({
      method: 'DELETE',
      path: 'projects/:project/volumes',
      remote: 'admin',
      summary: 'Delete the unused volumes of a compose project on the members that have run:host',
      input: z.strictObject({ project: name, network }),
      reply: volumeList,
      handle: ({ input, signal }) => api.purge(input.project, input.network, signal),
    }),
  ]
}
