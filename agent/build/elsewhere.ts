/** The advice for a machine that cannot build. The agent gives it, and `agent up` completes it, since only the client knows the directory. */
import { isAbsolute, join } from 'node:path'
import { shellWord } from '../printable.ts'
import type { ImageBuild } from './commands/image.ts'

export const BUILD_ELSEWHERE = 'agent --on NAME build'

/** The command whose result a later build of `wanted` finds and uses. */
export function buildElsewhere({ context, name, file, target, args = {}, network }: ImageBuild): string {
  const words = [
    context,
    '--name',
    name,
    ...(file === undefined ? [] : ['--file', isAbsolute(file) ? file : join(context, file)]),
    ...(target === undefined ? [] : ['--target', target]),
    // Values may be secrets, from the environment or from .env.
    ...Object.keys(args).flatMap((key) => ['--build-arg', process.env[key] === args[key] ? key : `${key}=VALUE`]),
    ...(network === undefined ? [] : ['--network', network]),
  ]
  return `${BUILD_ELSEWHERE} ${words.map(shellWord).join(' ')}`
}
