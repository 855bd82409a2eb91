/** The local API for what this node is downloading and uploading. */
import { z } from 'zod'
import type { Caller } from '../../tools/api/caller.ts'
import { type Route, route } from '../../tools/api/route.ts'
import { ref } from '../../tools/api/schemas.ts'
import { type Transfer, type TransferAction, transfer, transferList } from './schemas.ts'

type TransferApi = { list(caller: Caller): Transfer[]; change(id: string, action: TransferAction): Transfer }

export function transferRoutes(api: TransferApi): Route[] {
  const change = (action: TransferAction, method: 'POST' | 'DELETE', path: string, summary: string) =>
    route({
      method,
      path,
      remote: 'admin',
      summary,
      input: z.strictObject({ id: ref }),
      reply: transfer,
      handle: ({ input }) => api.change(input.id, action),
    })
  return [
    route({
      method: 'GET',
      path: 'transfers',
      remote: 'read',
      confines: true,
      summary: 'List downloads and uploads, with their peers and rates',
      reply: transferList,
      handle: ({ caller }) => ({ transfers: api.list(caller) }),
    }),
    change('pause', 'POST', 'transfers/:id/pause', 'Pause a download; whatever asked for it keeps waiting'),
    change('resume', 'POST', 'transfers/:id/resume', 'Resume a paused download'),
    change('cancel', 'DELETE', 'transfers/:id', 'Cancel a download, keeping what has arrived'),
  ]
}
