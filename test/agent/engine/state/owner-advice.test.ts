/** What root is advised to do about a state directory of another user. */
import { expect, test, vi } from 'vitest'
import { otherDirectoryOr } from '../../../../agent/engine/state/owner.ts'
import { userName } from '../../../../agent/linux/account-files.ts'

vi.mock(import('../../../../agent/linux/account-files.ts'))

test.each([
  ['alice', true],
  ['undernet', false],
  ['undernet-run', false],
])('root is advised to run a command as %s: %s', (name, isAdvised) => {
  vi.mocked(userName).mockReturnValue(name)
  expect(otherDirectoryOr(1_000, 'start').includes('sudo -u')).toBe(isAdvised)
})
