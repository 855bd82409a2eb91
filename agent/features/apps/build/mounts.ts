/**
 * Rewrites the `--mount` flags of a Containerfile. Podman 4.3 joins a cache's `id` (or else its target), a cache's lock file and a bind's `source` to
 * paths of the machine, and follows links there.
 *
 * Known gap: all builds on a machine share their cache mounts, and Podman never prunes them.
 */
import { hash } from 'node:crypto'
import { posix } from 'node:path'

/**
 * Stands in for `sharing=locked`, whose lock file lies in the cache, where a step could replace it with a link. No step can write to this one.
 * It goes last, since Podman 4.3 releases only the lock of a step's last cache.
 */
export const LOCK_MOUNT = '--mount=type=cache,id=undernet-lock,target=/dev/.undernet-lock,ro,sharing=locked'
const OPTION =
  /^(?:type=(?:bind|cache|tmpfs|secret|ssh)|(?:target|dst|destination|from|id|source|src)=[\w./:@+~-]+|(?:sharing|mode|uid|gid|size)=\w+|(?:ro|rw|readonly|readwrite|required)(?:=\w+)?|[zZ])$/
const ALIASES: Record<string, string> = { dst: 'target', destination: 'target', src: 'source' }

/** `bound` is the path that it binds from the context, without slashes at its ends. */
export type Mount = { flag: string; bound: string | undefined; isWritable: boolean; isLocked: boolean }

/** `directory` is the step's working directory, if that is known. */
export function confineMount(flag: string, directory: string | undefined, refused: (next: string) => Error): Mount {
  // Podman 4.3 would repeat the type of the mount before.
  const options = new Map<string, string | undefined>([['type', 'bind']])
  for (const option of flag.replace(/^--mount=/, '').split(',')) {
    if (!OPTION.test(option) || option.includes('..'))
      throw refused(`Leave out ${option}. A mount takes only plain names and paths, without variables or "..".`)
    const [key = '', value] = option.split('=')
    options.set(ALIASES[key] ?? key, value)
  }
  const [type, target, id] = ['type', 'target', 'id'].map((key) => options.get(key))
  const source = posix.resolve('/', options.get('source') ?? '').slice(1)
  const isOfContext = type === 'bind' && !options.has('from')
  if (source !== '' && !isOfContext)
    throw refused(
      'Only a whole stage or image can be mounted. Leave out source=, or COPY --from the part that you need.',
    )
  // Podman 4.3 takes only absolute targets.
  if (target !== undefined && (directory !== undefined || target.startsWith('/')))
    options.set('target', posix.resolve(directory ?? '/', target))
  if (options.get('target') === '/') throw refused('Mount a directory further down.')
  // It crashes on the short form.
  if (options.has('required')) options.set('required', options.get('required') ?? 'true')
  if (type === 'secret') {
    options.set('id', id ?? posix.basename(target ?? ''))
    options.set('target', options.get('target') ?? `/run/secrets/${id}`)
  }
  if (type === 'cache') options.set('id', hash('sha256', id ?? options.get('target') ?? ''))
  else if (id !== undefined && !/^\w[\w.-]*$/.test(id)) throw refused('Make its id one word.')
  const isLocked = (options.get('sharing') ?? 'shared') !== 'shared'
  options.delete('sharing')
  const words = [...options].map(([key, value]) => (value === undefined ? key : `${key}=${value}`))
  const isWritable = words.some((word) => /^(?:rw|readwrite|(?:ro|readonly)=(?!true$))/.test(word))
  return { flag: `--mount=${words.join(',')}`, bound: isOfContext ? source : undefined, isWritable, isLocked }
}

/** Mounts nothing, as no such secret exists. Podman 4.3 reuses a step's layer unless its text changes, whatever became of the files that it binds. */
export function stampMount(digest: string): string {
  return `--mount=type=secret,id=${digest}`
}

/**
 * The same for a mounted image or stage, whose contents only the agent can name. It sets these build arguments to a hash of the base images, and
 * of all inputs. `end` only gives a stage its last step, and is empty.
 */
export const STAMP_ARGS = { image: 'UNDERNET_BASES', stage: 'UNDERNET_INPUTS', end: 'UNDERNET_END' }
