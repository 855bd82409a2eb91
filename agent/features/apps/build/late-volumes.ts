/**
 * Before 5.2, Podman discards what a RUN step writes to a volume, whether the Containerfile or a base image has declared it. BuildKit keeps it. So
 * such a Podman learns of no volume until the last step of the image.
 */
import { hash } from 'node:crypto'
import { AgentError } from '../../../base/error.ts'
import { tarEnd, tarFile } from '../../../base/tar.ts'
import { exportedConfig } from '../podman/image-config.ts'
import type { Podman } from '../podman/podman.ts'
import { originOf } from './containerfile.ts'
import type { BuildRequest } from './schemas.ts'

const DOCKER = 'application/vnd.docker'
const MANIFEST = `${DOCKER}.distribution.manifest.v2+json`

type Inspected = { Id: string; ManifestType: string; Config?: { Volumes?: object }; RootFS: { Layers?: string[] } }
type Stage = { lines: string[]; base: string; name: string | undefined }

/**
 * Resolves with the file to build instead, and replaces those of `images` that have volumes. `containerfile` is from `confine`.
 * @throws {AgentError} `usage`, `failed`
 */
export async function withLateVolumes(
  podman: Podman,
  containerfile: string,
  { images, request, signal }: { images: Map<string, string>; request: BuildRequest; signal: AbortSignal },
): Promise<string> {
  if (!/^RUN /m.test(containerfile)) return containerfile
  const origin = originOf(containerfile, request.args ?? {})
  const stages = containerfile.split(/^(?=FROM )/m).map((text): Stage => {
    const lines = text.split('\n').filter(Boolean)
    return { lines, ...origin(lines[0] ?? '') }
  })
  const built = request.target ? stages.findLast(({ name }) => name === request.target?.toLowerCase()) : stages.at(-1)
  const line: Stage[] = []
  for (let stage = built; stage !== undefined;) {
    line.unshift(stage)
    const base = stage.base.toLowerCase()
    stage = stages.slice(0, stages.indexOf(stage)).findLast(({ name }) => name === base)
  }

  const late = line.flatMap((stage, at) => volumesOf(stage, line.slice(0, at), line.slice(at + 1)))
  const rootId = images.get(line[0]?.base ?? '')
  for (const id of new Set(stages.flatMap(({ base }) => images.get(base) ?? []))) {
    const image = await podman.call<Inspected>('GET', `/images/${id}/json`, { signal })
    const volumes = Object.keys(image.Config?.Volumes ?? {})
    if (volumes.length === 0) continue
    // The paths are the image's own text, in which nothing may expand.
    const literal = volumes.map((path) => path.replace(/[$"'\\]/g, '\\$&'))
    if (id === rootId) late.push(`VOLUME ${JSON.stringify(literal)}`)
    const plain = await withoutVolumes(podman, image, signal)
    for (const [name, other] of images) if (other === id) images.set(name, plain)
  }
  return stages
    .flatMap((stage) => [...stage.lines.filter((one) => !isVolume(one)), ...(stage === built ? late : [])])
    .map((one) => `${one}\n`)
    .join('')
}

function isVolume(line: string): boolean {
  return line.startsWith('VOLUME ')
}

/** @throws {AgentError} `usage` if a variable could have another value at the end */
function volumesOf({ lines }: Stage, earlier: readonly Stage[], later: readonly Stage[]): string[] {
  return lines.filter((line, at) => {
    if (!isVolume(line)) return false
    const following = [...lines.slice(at), ...later.flatMap((one) => one.lines)]
    // An argument ends with its stage.
    const ending = later.length === 0 ? [] : [...earlier.flatMap((one) => one.lines), ...lines]
    const settings = [...following, ...ending.filter((one) => one.startsWith('ARG '))]
    for (const [, name] of line.matchAll(/\$\{?(\w+)/g))
      if (settings.some((one) => new RegExp(`^(?:ARG|ENV)(?: .*)? ${name}\\b`).test(one)))
        throw new AgentError(
          'usage',
          `this Podman would lose what steps write to ${JSON.stringify(line.slice(0, 200))}`,
          {
            next: `Spell out the path instead of $${name}.`,
          },
        )
    return true
  })
}

/** Resolves with the id of a copy. The archive needs no layers, since Podman has them all. */
async function withoutVolumes(podman: Podman, image: Inspected, signal: AbortSignal): Promise<string> {
  const original = await exportedConfig(podman, image, signal)
  if (original === undefined) throw new AgentError('failed', 'Podman does not give the config of a base image')
  const whole = JSON.parse(Buffer.from(original).toString()) as { config?: object }
  const config = JSON.stringify({ ...whole, config: { ...whole.config, Volumes: undefined } })
  const described = (mediaType: string, text: string) => ({
    mediaType,
    digest: `sha256:${hash('sha256', text)}`,
    size: Buffer.byteLength(text),
  })
  const manifest = JSON.stringify({
    schemaVersion: 2,
    mediaType: MANIFEST,
    config: described(`${DOCKER}.container.image.v1+json`, config),
    layers: image.RootFS.Layers?.map((digest) => ({ mediaType: `${DOCKER}.image.rootfs.diff.tar`, digest, size: -1 })),
  })
  const files = [
    ['oci-layout', '{"imageLayoutVersion":"1.0.0"}'],
    ['index.json', JSON.stringify({ schemaVersion: 2, manifests: [described(MANIFEST, manifest)] })],
    ...[config, manifest].map((text) => [`blobs/sha256/${hash('sha256', text)}`, text] as const),
  ] as const
  const tar = [...files.map(([name, text]) => tarFile(name, text, 0o644, 0)), tarEnd()]
  await podman.call('POST', '/images/load', { tar, signal })
  return hash('sha256', config)
}
