/**
 * Whoever can write a Nix store decides what the agent opens, signs and serves from it, and can hand SQLite a crafted database. So the agent
 * reads a store only if all its writers may control the agent anyway. A single-user Nix belongs to an ordinary user.
 */
import { constants, type Stats, statSync } from 'node:fs'
import { dirname } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { findGroup, userName } from '../../../linux/account-files.ts'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import { isShared, wayTo } from '../../../linux/files/shared-directory.ts'
import { trueStats } from '../../../linux/files/true-owner.ts'
import { type CallerRules, hasRights } from '../../../tools/http/caller.ts'

export type StoreRefusal = { message: string; next: string }

/** Undefined if only users with rights can change or replace the store and its database. Follows no link of any other user. @throws if one is missing */
export function storeRefusal(directory: string, database: string, rules: CallerRules): StoreRefusal | undefined {
  try {
    for (const path of [database, directory]) Array.from(wayTo(path, (at) => checkedStats(at, rules)))
    // SQLite also reads a journal that is put beside the database, which the sticky bit does not prevent.
    const beside = dirname(resolveLinks(database))
    if (statSync(beside).mode & constants.S_IWOTH) throw writable(beside)
    return undefined
  } catch (error) {
    if (!(error instanceof AgentError)) throw error
    return { message: `the agent ignores the Nix store, because ${error.message}`, next: error.next ?? '' }
  }
}

function checkedStats(path: string, rules: CallerRules): Stats {
  const check = (uid: number) => {
    if (!hasRights(uid, rules)) throw foreign(path, userName(uid), rules)
  }
  const entry = trueStats(path, check)
  check(entry.uid)
  if (!isWritableByOthers(entry)) return entry
  throw writable(path)
}

function writable(path: string): AgentError {
  return new AgentError('not-allowed', `other users can write to ${path}`, { next: `Run \`sudo chmod go-w ${path}\`.` })
}

function isWritableByOthers(entry: Stats): boolean {
  if (entry.isSymbolicLink() || (entry.mode & (constants.S_IWGRP | constants.S_IWOTH)) === 0) return false
  const isPrivateGroup = findGroup(entry.gid)?.name === userName(entry.uid)
  return isShared(entry, isPrivateGroup ? entry.gid : undefined)
}

function foreign(path: string, user: string, { gid }: CallerRules): AgentError {
  const group = gid === undefined ? undefined : findGroup(gid)?.name
  const how = group === undefined ? `run the agent as ${user}` : `run \`sudo usermod -aG ${group} ${user}\``
  return new AgentError('not-allowed', `${path} belongs to user ${user}, who has no rights on the agent`, {
    next: `If you trust ${user} with full control of the agent, ${how}. Otherwise, use a multi-user Nix.`,
  })
}
