/** Has the agent build an image from a directory of this machine, for `agent build` and `agent up`. */
import { existsSync } from 'node:fs'
import { join, resolve } from 'node:path'
import { AgentError, reasonOf } from '../../../../base/error.ts'
import { printable } from '../../../../base/printable.ts'
import { readHeld } from '../../../../linux/files/held-path.ts'
import { refuseCommonDirectory } from '../../../../linux/files/shared-directory.ts'
import type { Session } from '../../../../tools/cli/command-line.ts'
import { basesOf, confine } from '../containerfile.ts'
import { PACKED_CONTAINERFILE, packContext, packFiles } from '../context.ts'
import { DOCUMENTS } from '../documents.ts'
import type { BuildEvent, BuildRequest, Built, ContextReply } from '../schemas.ts'

/** Of all secrets of a build. In base64, they must fit into one request. */
export const SECRETS_BYTES_MAX = 32 * 1024

/** `context` is a directory, and `file` is relative to it. */
export type ImageBuild = Omit<BuildRequest, 'file' | 'bases' | 'contexts'> & {
  file?: string | undefined
  /** The Containerfile's text, instead of `file`. */
  inline?: string | undefined
  labels?: Record<string, string> | undefined
  /** What these names in the Containerfile stand for. */
  contexts?: Record<string, { directory: string } | { image: string }> | undefined
}

export function containerfileIn(directory: string): string | undefined {
  return ['Containerfile', 'Dockerfile'].find((name) => existsSync(join(directory, name)))
}

export async function buildImage(session: Session, wanted: ImageBuild, signal: AbortSignal): Promise<Built> {
  const { client, terminal, isJson } = session
  const { context: directory, file = containerfileIn(directory) ?? 'Containerfile', ...others } = wanted
  const { inline, labels, contexts: given = {}, ...rest } = others
  let containerfile: string
  try {
    containerfile = inline ?? readHeld(resolve(directory, file))
  } catch (cause) {
    throw new AgentError('usage', `cannot read the Containerfile: ${reasonOf(cause)}`, { cause })
  }
  refuseCommonDirectory(directory)
  const confined = confine(containerfile, { target: rest.target, labels })
  const upload = async (tar: AsyncIterable<Uint8Array>) =>
    (await client.upload<ContextReply>('builds/context', {}, tar, signal)).context
  const bases = new Map<string, string>()
  const contexts = new Map<string, ContextReply['context']>()
  for (const [written, name] of Object.entries(basesOf(containerfile, rest.args ?? {}))) {
    const source = Object.hasOwn(given, name) ? given[name] : undefined
    if (source === undefined || 'image' in source) {
      bases.set(written, source?.image ?? name).set(name, source?.image ?? name)
      continue
    }
    refuseCommonDirectory(source.directory)
    contexts.set(name, contexts.get(name) ?? (await upload(packContext(source.directory))))
  }
  if (confined.documents.size > 0) contexts.set(DOCUMENTS, await upload(packFiles(confined.documents)))
  const request: BuildRequest = {
    ...rest,
    context: await upload(packContext(directory, inline === undefined ? file : '', confined)),
    file: PACKED_CONTAINERFILE,
    bases: Object.fromEntries(bases),
    ...(contexts.size > 0 && { contexts: Object.fromEntries(contexts) }),
  }
  let built: Built | undefined
  for await (const event of client.events<BuildEvent>('builds', request, signal)) {
    if (event.type === 'done') built = { image: event.image, foundOn: event.foundOn }
    else if (!isJson) terminal.note(...event.text.split('\n').map(printable))
  }
  return built as Built
}
