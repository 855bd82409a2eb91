/** What the agent and the command line say about a doubted snapshot (see catalog.ts). `at` is `VOLUME@SNAPSHOT`. */

export function doubtAbout(at: string): string {
  return `${at} comes from a machine that has been revoked or has lost volume:use, and may have been written since then, whatever its date`
}

export function choiceAbout(at: string): string {
  return `Look at it with \`agent volume open ${at} DIR\`. Once the volume is attached, \`agent volume restore ${at}\` goes on from it. \`agent volume rm ${at}\` deletes it.`
}
