/** The volume that holds the relative paths of a compose project, and the updates that bring it in line with the user's files. See spec.md. */

/** What the last update has sent, at the top of the volume. */
export const SENT_FILE = 'sent.json'
/** An update is an archive of this directory, which has `CHANGES_FILE`, the new `SENT_FILE`, and the new entries below `files`. */
export const INCOMING = 'incoming'
export const CHANGES_FILE = 'changes.json'
/** An update with only this file undoes the last one. */
export const UNDO_FILE = 'undo'
/** In an update with this file, `files` replace whatever is in the directory that it names. */
export const TARGET_FILE = 'target'

/**
 * `was` is what an earlier update has put at the path, and `now` what this one does; either is absent for nothing. They are `directory`, `link:`
 * with its target, or the SHA-256 of a file in hex.
 */
export type Change = { path: string; was?: string; now?: string }

/** With `conflicts`, nothing was changed. `kept` were not removed, since a container has changed them. Both lists are cut short. */
export type UpdateOutcome = { conflicts: string[]; kept: string[] }

export function directoryVolumeOf(project: string): string {
  return `${project}--directory`
}

/** Whether a volume stands for directories, which only `agent volume rm` deletes. One called `--dir-…` stands for a single one. */
export function isDirectoryVolume(name: string): boolean {
  return /--(?:directory|dir|dir-.*)$/.test(name)
}
