/** Which uids share a user's limits. */
import { expect, it } from 'vitest'
import { accountsIn } from '../../../../agent/tools/http/accounts.ts'

const accountOf = accountsIn(
  'root:x:0:0::/root:/bin/sh\nann:x:1000:1000::/home/ann:/bin/sh\n',
  'root:999:2\nann:100000:65536\n1001:165536:65536\nremote:231072:65536\nroot:1000000:65536\n',
)

it.each([
  ['a user and her containers', [1_000, 100_000, 165_535], 1],
  ['an owner that is listed by its uid', [1_001, 165_536], 1],
  ['the containers of a user from a directory service', [231_072, 296_607], 1],
  ['subordinate ids from FreeIPA', [2 ** 31, 2 ** 31 + 65_535], 1],
  ['colleagues from a directory service', [1_234_400_001, 1_234_400_002], 2],
  ['root, its containers and a user whose uid they borrow', [0, 1_000_001, 1_000], 3],
])('counts %s', (_who, uids, count) => {
  expect(new Set(uids.map(accountOf)).size).toBe(count)
})
