/** Has the agent build an image from a directory of this machine, for `agent build` and `agent up`. */
import { existsSync } from 'node:fs'
import { join, resolve } from 'node:path'
import type { Session } from '../../cli/command-line.ts'
import { AgentError, reasonOf } from '../../error.ts'
import { readHeld } from '../../held-path.ts'
import { printable } from '../../printable.ts'
import { refuseCommonDirectory } from '../../shared-directory.ts'
import type { BuildEvent, BuildRequest, Built, ContextReply } from '../api.ts'
import { basesOf, confine } from '../containerfile.ts'
import { PACKED_CONTAINERFILE, packContext } from '../context.ts'

/** `context` is a directory, and `file` is relative to it. */
export type ImageBuild = Omit<BuildRequest, 'file' | 'bases'> & { file?: string | undefined }

export function containerfileIn(directory: string): string | undefined {
  return ['Containerfile', 'Dockerfile'].find((name) => existsSync(join(directory, name)))
}

export async function buildImage(session: Session, wanted: ImageBuild, signal: AbortSignal): Promise<Built> {
  const { client, terminal, isJson } = session
  const { context: directory, file = containerfileIn(directory) ?? 'Containerfile', ...rest } = wanted
  let containerfile: string
  try {
    containerfile = readHeld(resolve(directory, file))
  } catch (cause) {
    throw new AgentError('usage', `cannot read the Containerfile: ${reasonOf(cause)}`, { cause })
  }
  refuseCommonDirectory(directory)
  const bases = basesOf(containerfile, rest.args ?? {})
  const tar = packContext(directory, file, confine(containerfile))
  const { context } = await client.upload<ContextReply>('builds/context', {}, tar, signal)
  const request: BuildRequest = { ...rest, context, file: PACKED_CONTAINERFILE, bases }
  let built: Built | undefined
  for await (const event of client.events<BuildEvent>('builds', request, signal)) {
    if (event.type === 'done') built = { image: event.image, foundOn: event.foundOn }
    else if (!isJson) terminal.note(...event.text.split('\n').map(printable))
  }
  return built as Built
}
