/** The machine's account files, parts of which its users write. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { findGroup, findUser, rangesIn, usersIn } from '../../../agent/linux/account-files.ts'

it('finds a user by name or uid, and never takes one for the other', () => {
  const passwd = '0:x:1000:1000::/home/0:/bin/sh\nroot:x:0:0::/root:/bin/bash\n'
  expect(findUser(0, passwd)).toEqual({ name: 'root', uid: 0, gid: 0, home: '/root', shell: '/bin/bash' })
  expect(findUser('0', passwd)?.uid).toBe(1000)
})

it('does not take the empty ids of NIS entries for root', () => {
  expect(findUser(0, '+eve::::::\n')).toBeUndefined()
  expect(findGroup(0, '+:::eve\nroot:x:0:ann,bob\n')).toEqual({ name: 'root', members: ['ann', 'bob'] })
})

it('lets no full name start another entry', async () => {
  const unit = fc.constantFrom('\r', '\u2028', '\u2029', '\u0085', 'undernet', ':x:0:0:', ' ')
  await fc.assert(
    fc.property(fc.string({ unit }), (fullName) => {
      expect(usersIn(`eve:x:1000:1000:${fullName}:/home/eve:/bin/sh\n`)).toMatchObject([{ name: 'eve', uid: 1000 }])
    }),
  )
})

it('reads ranges with trailing spaces, and skips empty and malformed ones', () => {
  expect(rangesIn('ann:100000:65536 \r\nbob:5:0\n:1:2\neve:-1:5\n7:9:1')).toEqual([
    { user: 'ann', first: 100_000, count: 65_536 },
    { user: '7', first: 9, count: 1 },
  ])
})
