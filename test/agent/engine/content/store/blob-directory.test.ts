/** A forged backup can put any text where the database has a digest or a network's id. */
import { expect, it } from 'vitest'
import { blobPath, partialPath } from '../../../../../agent/engine/content/store/blob-directory.ts'

it.each(['./../../../etc/victim', 'ab/../../node.key', '..', '..node.key', ''])(
  'has no path for the digest %j',
  (digest) => {
    expect(() => blobPath('/state/blobs', digest)).toThrow('outside /state/blobs')
  },
)

it('has no path for a download in a network whose id leads elsewhere', () => {
  const fetching = { digest: 'ab'.repeat(32), network: '/../../../node.key' }
  expect(() => partialPath('/state/blobs', fetching)).toThrow('outside /state/blobs')
})
