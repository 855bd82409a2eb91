/** The advice for a machine that cannot build. The agent gives it, and `agent up` completes it, since only the client knows the directory. */
import { isAbsolute, join } from 'node:path'
import { shellWord } from '../../../base/printable.ts'
import type { ImageBuild } from './commands/image.ts'

/** Marks an additional context as an image. */
export const IMAGE_PREFIX = 'docker-image://'
export const BUILD_ELSEWHERE = 'agent --on NAME build'

/** The command whose result a later build of `wanted` finds and uses. */
export function buildElsewhere(wanted: ImageBuild): string {
  const { context, name, file, target, args = {}, network, inline, labels = {}, contexts = {}, secrets = {} } = wanted
  const words = [
    context,
    '--name',
    name,
    ...(file === undefined ? [] : ['--file', isAbsolute(file) ? file : join(context, file)]),
    ...(inline === undefined ? [] : ['--file', 'FILE_WITH_THE_INLINE_TEXT']),
    ...(target === undefined ? [] : ['--target', target]),
    // Values may be secrets, from the environment or from .env.
    ...Object.keys(args).flatMap((key) => ['--build-arg', process.env[key] === args[key] ? key : `${key}=VALUE`]),
    ...Object.entries(labels).flatMap((pair) => ['--label', pair.join('=')]),
    ...Object.entries(contexts).flatMap(([key, one]) => [
      '--build-context',
      `${key}=${'image' in one ? IMAGE_PREFIX + one.image : one.directory}`,
    ]),
    ...Object.keys(secrets).flatMap((id) => ['--secret', `id=${id},src=FILE`]),
    ...(network === undefined ? [] : ['--network', network]),
  ]
  return `${BUILD_ELSEWHERE} ${words.map(shellWord).join(' ')}`
}
