/**
 * Which uids count as one user in the limit on connections. A user's containers have thousands of uids, and a directory
 * service can give a person any uid.
 */
import { accountFile, rangesIn, usersIn } from '../../linux/account-files.ts'

/** FreeIPA assigns subordinate ids from here, in ranges of this size, and lists them in no file. */
const UNLISTED = { first: 2 ** 31, count: 65_536 }
/** How long the files are remembered. */
const KEPT_MS = 10_000

type Accounts = (uid: number) => number

let kept: { accounts: Accounts; sinceMs: number } | undefined

/** What a uid is counted as. All unknown users count as one. */
export function accountOf(uid = -1): number {
  if (kept === undefined || performance.now() - kept.sinceMs > KEPT_MS)
    kept = { accounts: accountsIn(accountFile('passwd'), accountFile('subuid')), sinceMs: performance.now() }
  return kept.accounts(uid)
}

/** Takes the contents of both files. Subordinate ids count as their owner, or as one more user if the owner's uid is in neither. */
export function accountsIn(passwd: string, subuid: string): Accounts {
  const uids = new Map(usersIn(passwd).map(({ name, uid }) => [name, uid]))
  const ranges = rangesIn(subuid).map(({ user, first, count }) => ({
    first,
    end: first + count,
    account: uids.get(user) ?? (/^\d+$/.test(user) ? Number(user) : first),
  }))
  // LXD has root list people's own uids, to share their files with containers.
  const people = new Set(uids.values())
  return (uid) => {
    if (people.has(uid)) return uid
    const listed = ranges.find(({ first, end }) => uid >= first && uid < end)
    // Root's containers must not use up root's own share.
    if (listed !== undefined) return listed.account === 0 ? listed.first : listed.account
    return uid < UNLISTED.first ? uid : uid - (uid % UNLISTED.count)
  }
}
