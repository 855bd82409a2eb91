/** The advice for a machine that cannot build. The agent gives it, and `agent up` completes it, since only the client knows the directory. */
import { isAbsolute, join } from 'node:path'
import { shellWord } from '../printable.ts'
import type { ImageBuild } from './commands/image.ts'

export const BUILD_ELSEWHERE = 'agent --on NAME build'

/** The command whose result a later build of `wanted` finds and uses. */
export function buildElsewhere({ context, name, file, target, args = {}, network }: ImageBuild): string {
  // A value from the environment may be a secret, and need not be shown.
  const pairs = Object.entries(args).map(([key, value]) => (process.env[key] === value ? key : `${key}=${value}`))
  const words = [
    context,
    '--name',
    name,
    ...(file === undefined ? [] : ['--file', isAbsolute(file) ? file : join(context, file)]),
    ...(target === undefined ? [] : ['--target', target]),
    ...pairs.flatMap((pair) => ['--build-arg', pair]),
    ...(network === undefined ? [] : ['--network', network]),
  ]
  return `${BUILD_ELSEWHERE} ${words.map(shellWord).join(' ')}`
}
