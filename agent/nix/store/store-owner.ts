/**
 * Whoever can write a Nix store decides what the agent opens, signs and serves from it, and can hand SQLite a crafted database. So the agent
 * reads a store only if all its writers may control the agent anyway. A single-user Nix belongs to an ordinary user.
 */
import { constants, type Stats } from 'node:fs'
import { findGroup, userName } from '../../account-files.ts'
import { type CallerRules, hasRights } from '../../http/caller.ts'
import { isShared, wayTo } from '../../shared-directory.ts'

export type StoreRefusal = { message: string; next: string }

/** Undefined if only users with rights can change or replace these paths. Follows no link of any other user. @throws if one is missing */
export function storeRefusal(paths: readonly string[], rules: CallerRules): StoreRefusal | undefined {
  for (const [path, entry] of paths.values().flatMap(wayTo)) {
    if (!hasRights(entry.uid, rules)) return foreign(path, userName(entry.uid), rules)
    if (isWritableByOthers(entry))
      return {
        message: `the agent ignores the Nix store, because other users can write to ${path}`,
        next: `Run \`sudo chmod go-w ${path}\`.`,
      }
  }
  return undefined
}

function isWritableByOthers(entry: Stats): boolean {
  if (entry.isSymbolicLink() || (entry.mode & (constants.S_IWGRP | constants.S_IWOTH)) === 0) return false
  const isPrivateGroup = findGroup(entry.gid)?.name === userName(entry.uid)
  return isShared(entry, isPrivateGroup ? entry.gid : undefined)
}

function foreign(path: string, user: string, { gid }: CallerRules): StoreRefusal {
  const group = gid === undefined ? undefined : findGroup(gid)?.name
  const how = group === undefined ? `run the agent as ${user}` : `run \`sudo usermod -aG ${group} ${user}\``
  return {
    message: `the agent ignores the Nix store, because ${path} belongs to user ${user}, who has no rights on the agent`,
    next: `If you trust ${user} with full control of the agent, ${how}. Otherwise, use a multi-user Nix.`,
  }
}
