/** The `plain-volumes` record, in which a node lists the volumes that only it has. See spec.md. */
import { NAME_PATTERN } from '../membership/words.ts'

export const PLAIN_VOLUMES = { kind: 'plain-volumes', name: 'node' } as const
/** Fits into a record: at least 950 names. */
const LENGTH_MAX = 60 * 1024

/** One text, since a record has at most 1,024 values. Leaves out the last names if there are too many. */
export function plainVolumesBody(names: readonly string[]): string {
  const text = names.join()
  return text.length <= LENGTH_MAX ? text : text.slice(0, text.lastIndexOf(',', LENGTH_MAX))
}

export function plainVolumesIn(body: unknown): string[] {
  return typeof body === 'string' ? body.split(',').filter((name) => NAME_PATTERN.test(name)) : []
}
