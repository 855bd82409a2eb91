/** The warning about images that a member has built. */
import { expect, it } from 'vitest'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { BorrowedBuilds, type Users } from '../../../../../agent/features/apps/build/borrowed.ts'
import type { Tag } from '../../../../../agent/features/oci/names.ts'
import type { RepositoryName } from '../../../../../agent/features/oci/repositories/repositories.ts'

const [REVOKED, TRUSTED] = [Uint8Array.of(0), Uint8Array.of(1)]

it('warns of a revoked member’s build for as long as an app runs it, although its tag has moved', () => {
  using db = openDatabase(':memory:')
  const borrowed = new BorrowedBuilds(db)
  const name = { space: 'id', path: 'web' } as RepositoryName
  borrowed.note(name, 'latest' as Tag, 'sha256:old', REVOKED)
  borrowed.note(name, 'latest' as Tag, 'sha256:new', TRUSTED)
  const warningsWhileRunning = (digest: string) =>
    borrowed.warnings({
      networks: { closed: () => [{ id: 'id', name: 'home', allows: (key: Uint8Array) => key[0] === 1 }] },
      registry: { tags: { of: () => ({ get: () => ({ body: { digest: 'sha256:new' } }) }) } },
      imagesInUse: () => new Set([digest]),
    } as unknown as Users)
  expect(warningsWhileRunning('sha256:old')).toMatchObject([{ message: expect.stringContaining('home/web:latest') }])
  expect(warningsWhileRunning('sha256:new')).toEqual([])
})
