/** Which directories the root helper trusts. */
import { expect, it } from 'vitest'
import { requireRootOnly } from '../../../../../agent/system/helpers/volumes/root-directory.ts'

it('refuses a directory in which anybody can create files, but not a new one below it', () => {
  expect(() => requireRootOnly('/tmp')).toThrow('users other than root can change /tmp')
  expect(() => requireRootOnly('/tmp/undernet-missing/images')).not.toThrow()
})
