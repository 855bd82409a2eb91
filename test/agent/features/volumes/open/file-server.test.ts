/** The file server's limit for each member, over a helper that answers when the test says so. */
import { expect, it } from 'vitest'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { FileServer } from '../../../../../agent/features/volumes/open/file-server.ts'
import { Image } from '../../../../../agent/features/volumes/store.ts'
import type { Volumes } from '../../../../../agent/features/volumes/volumes.ts'
import type { Disks, Entry } from '../../../../../agent/system/helpers/volumes/disks.ts'
import { FILES_STREAMS_MAX } from '../../../../../protocols/volume-files/files.ts'

it('counts a member’s requests until their work ends', async () => {
  const listing = Promise.withResolvers<Entry[]>()
  const store = new Image({ list: () => listing.promise } as unknown as Disks, 'id', 0)
  using db = openDatabase(':memory:')
  const volumes = {
    network: { db, scope: { handle() {}, unhandle() {} } },
    catalog: { allows: () => true, own: () => ({ holds: [{ name: 'snapshot' }] }) },
    replicas: new Map([['volume', { replica: { store, pin() {} } }]]),
  }
  await using server = await FileServer.start(volumes as unknown as Volumes, { append() {} })
  const list = (member: string) =>
    server.answer(member, { op: 'list', volume: 'volume', snapshot: 'snapshot', path: '', after: '' })

  const working = [...Array.from({ length: FILES_STREAMS_MAX }, () => list('greedy')), list('other')]
  const tooMany = list('greedy')
  listing.resolve([])
  expect(await tooMany).toBe('busy')
  expect(await Promise.all(working)).not.toContain('busy')
  expect(await list('greedy')).toMatchObject({ entries: [] })
})
