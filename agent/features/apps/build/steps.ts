/** Has Podman run the steps of a build, and starts again if it has taken one from a doubtful cache, or has deleted a mount's target. */
import { hash } from 'node:crypto'
import { AgentError } from '../../../base/error.ts'
import { fileInTar, redateTar, tarFile } from '../../../base/tar.ts'
import type { Content } from '../../../engine/content/start.ts'
import { type Engine, isAtLeast, NO_LOGIN, type Podman, podmanError } from '../podman/podman.ts'
import { withLateVolumes } from './late-volumes.ts'
import { STAMP_ARGS } from './mounts.ts'
import { expectKnownSyntax, LINK, MountTargets } from './old-podman.ts'
import type { BuildRequest } from './schemas.ts'
import type { StepCache } from './step-cache.ts'
import { openStepNetwork } from './step-network.ts'

/** Real ones have a few kilobytes. */
const CONTAINERFILE_BYTES_MAX = 4 * 1024 * 1024

type Deps = { podman: Podman; runSockets: string; content: Pick<Content, 'blobs'>; cache: StepCache }
type Job = {
  request: BuildRequest
  /** The repository, which has a cache of its own. */
  path: string
  engine: Engine
  /** The ids of the base images in Podman's store, by the names that the Containerfile gives them. */
  images: ReadonlyMap<string, string>
  /** A hash of all that goes in. */
  inputs: string
  say: (text: string) => void
  signal: AbortSignal
}
/** `foreign`: the cache has supplied another's image. */
type Outcome = { id: string } | { deleted: string } | 'foreign'

/** Resolves with the image's id. @throws {AgentError} `usage` before the first step, `failed` */
export async function runSteps(deps: Deps, job: Job): Promise<string> {
  const { podman, cache } = deps
  const { request, path, engine, say, signal } = job
  const read = (digest: BuildRequest['context']) => stored(deps, digest, signal)
  const containerfile = (await fileInTar(read(request.context), request.file, CONTAINERFILE_BYTES_MAX))?.toString()
  if (containerfile === undefined) throw new AgentError('usage', `the context has no file ${request.file}`)
  expectKnownSyntax(containerfile, engine)
  const images = new Map(job.images)
  const amended = isAtLeast(engine.version, 5, 2)
    ? containerfile
    : await withLateVolumes(podman, containerfile, { images, request, signal })
  const targets = new MountTargets(podman, engine, amended)

  await using stack = new AsyncDisposableStack()
  const add = async (name: string, tar: AsyncIterable<Uint8Array> | Uint8Array[]) => {
    const { Id } = await podman.call<{ Id: string }>('POST', '/images/import', { tar, signal })
    // One that is in use is pruned later, with the steps.
    stack.defer(() => podman.call('DELETE', `/images/${Id}`).catch(() => undefined))
    images.set(name, Id.replace('sha256:', ''))
  }
  for (const [name, digest] of Object.entries(request.contexts ?? {}))
    await add(name, redateTar(read(digest), Date.now()))
  const query = { ...queryOf(job), ...(await openStepNetwork(deps, stack, signal)) }

  let nocache = request.rebuild === true
  let isDoubted = false
  if (nocache) cache.retire(path)
  stack.defer(() => void (isDoubted && cache.retire()))
  for (;;) {
    if (targets.needsLink && !images.has(LINK.name)) await add(LINK.name, LINK.tar)
    const additionalbuildcontexts = contextsFor(engine, images)
    const outcome = await attempt(deps, job, targets, {
      ...query,
      additionalbuildcontexts,
      nocache,
      cachettl: cache.ageMax(path),
    })
    if (outcome === 'foreign') {
      say('Note: that image was not built on this machine, so the build starts again without the cache.')
      // Steps that were built on it could pass for honest ones, and Podman may still be finishing one.
      cache.retire()
      isDoubted = true
    } else if ('id' in outcome) return outcome.id
    else
      say(
        `Note: Podman ${engine.version} deletes ${outcome.deleted} after that step, so the build starts again and keeps it.`,
      )
    // After `rebuild`, the cache has only this build's own steps.
    nocache = isDoubted
  }
}

function queryOf({ request, images, inputs }: Job) {
  const bases = JSON.stringify([[...images], request.contexts])
  return {
    dockerfile: [request.file],
    target: request.target,
    buildargs: {
      ...request.args,
      [STAMP_ARGS.end]: '',
      [STAMP_ARGS.image]: hash('sha256', bases),
      [STAMP_ARGS.stage]: hash('sha256', inputs + bases),
    },
    // Podman moves these files out of the context before the first step.
    secrets: Object.keys(request.secrets ?? {}).map((id, at) => `id=${id},src=${secretFile(at)}`),
    pullpolicy: 'never',
    layers: true,
    forcerm: true,
    httpproxy: false,
    // The OCI format has no HEALTHCHECK.
    outputformat: 'application/vnd.docker.distribution.manifest.v2+json',
  }
}

/** Breaks off as soon as the result would be wrong. */
async function attempt(
  deps: Deps,
  { request, say, signal }: Job,
  targets: MountTargets,
  query: { nocache: boolean; [other: string]: string | boolean | object | undefined },
): Promise<Outcome> {
  const nowMs = Date.now()
  const more = [
    tarFile(request.file, targets.containerfile, 0o644, nowMs),
    ...Object.values(request.secrets ?? {}).map((one, at) =>
      tarFile(secretFile(at), Buffer.from(one, 'base64'), 0o600, nowMs),
    ),
  ]
  // Otherwise make and cargo take changed files for older than the results in a cache mount. Podman's own cache ignores times.
  const tar = redateTar(stored(deps, request.context, signal), nowMs, more)
  const call = { query, headers: NO_LOGIN, tar, signal }
  let id: string | undefined
  for await (const { stream = '', error } of deps.podman.lines<{ stream?: string; error?: string }>(
    'POST',
    '/build',
    call,
  )) {
    if (error) throw podmanError(error)
    const shown = withoutStamps(stream)
    if (/^[0-9a-f]{64}\n$/.test(stream)) id = stream.trim()
    else if (shown.trim() !== '') say(shown.trimEnd())
    if (!query.nocache && (await deps.cache.isForeignIn(stream))) return 'foreign'
    const deleted = await targets.deletedIn(stream)
    if (deleted !== undefined) return { deleted }
  }
  if (id === undefined) throw new AgentError('failed', 'Podman ended the build without an image')
  return { id }
}

async function* stored({ content }: Deps, digest: BuildRequest['context'], signal: AbortSignal) {
  const source = await content.blobs.open(digest)
  if (source === undefined) throw new AgentError('not-found', 'the context is no longer stored', { next: 'Try again.' })
  try {
    yield* source.read(0, source.sizeBytes, signal)
  } finally {
    await source.close?.()
  }
}

function secretFile(at: number): string {
  return `.undernet.secret-${at}`
}

/** Podman 5.6 changed the form of this parameter. */
function contextsFor({ version }: Engine, images: ReadonlyMap<string, string>): object {
  return isAtLeast(version, 5, 6)
    ? new Set([...images].map(([name, id]) => `${name}=image:${id}`))
    : Object.fromEntries([...images].map(([name, id]) => [name, { IsImage: true, Value: id }]))
}

/** Podman lists the build arguments that a file has not used. */
function withoutStamps(output: string): string {
  return output.replace(
    /^(\[Warning\] one or more build args were not consumed: )\[(.*)\]/,
    (_, start: string, names: string) => {
      const own = names.split(' ').filter((name) => !Object.values(STAMP_ARGS).includes(name))
      return own.length === 0 ? '' : `${start}[${own.join(' ')}]`
    },
  )
}
