/** Parses /etc/passwd, /etc/group, /etc/subuid and /etc/subgid. Only a line feed ends a line: users can put Unicode's other line breaks into their full names. */
import { readFileSync } from 'node:fs'

export type User = { name: string; uid: number; gid: number; home: string; shell: string }
export type IdRange = { first: number; count: number }

/** Empty if the file is missing or unreadable. */
export function accountFile(name: 'passwd' | 'group' | 'subuid'): string {
  try {
    return readFileSync(`/etc/${name}`, 'utf8')
  } catch {
    return ''
  }
}

export function usersIn(passwd: string): User[] {
  return linesIn(passwd).flatMap(([name, , uid, gid, , home = '', shell = '']) =>
    name && isNumber(uid) && isNumber(gid) ? { name, uid: Number(uid), gid: Number(gid), home, shell } : [],
  )
}

/** The first user with this name or uid. */
export function findUser(wanted: string | number, passwd = accountFile('passwd')): User | undefined {
  return usersIn(passwd).find(({ name, uid }) => name === wanted || uid === wanted)
}

/** For messages. The uid itself if it has no account. */
export function userName(uid: number): string {
  return findUser(uid)?.name ?? String(uid)
}

/** The first group with this name or gid. `members` omits those whose primary group it is. */
export function findGroup(
  wanted: string | number,
  group = accountFile('group'),
): { name: string; members: string[] } | undefined {
  for (const [name, , gid, members = ''] of linesIn(group))
    if (name && isNumber(gid) && (name === wanted || Number(gid) === wanted))
      return { name, members: members.split(',') }
  return undefined
}

/** The uids or gids in the text of /etc/passwd or /etc/group. */
export function idsIn(text: string): number[] {
  return linesIn(text).flatMap(([, , id]) => (isNumber(id) ? Number(id) : []))
}

/** The nonempty ranges of subordinate ids. `user` is a name or a uid. */
export function rangesIn(text: string): (IdRange & { user: string })[] {
  return linesIn(text).flatMap(([user, first, count]) =>
    user && isNumber(first) && isNumber(count) && Number(count) > 0
      ? { user, first: Number(first), count: Number(count) }
      : [],
  )
}

function linesIn(text: string): string[][] {
  return text.split('\n').map((line) => line.trimEnd().split(':'))
}

function isNumber(field = ''): boolean {
  return /^\d+$/.test(field)
}
