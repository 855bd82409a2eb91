/**
 * What an older Podman gets wrong in a Containerfile from `confine`. Syntax that it lacks is refused before the first step.
 *
 * Before 5.6, it may also delete each mount's target from the image after the step, with whatever the image had there. It spares a target that is named
 * through a link which exists only during the step, but then leaves an empty file or directory where there was none. So a step gets the link only once
 * it has been seen to delete something, and the build is repeated from there.
 */
import { posix } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { tarEnd, tarHeader } from '../../../base/tar.ts'
import { type Engine, isAtLeast, type Podman } from '../podman/podman.ts'

/** The context with that link. It is an image, because a step could replace a link among the build's own files. */
export const LINK = {
  name: 'undernet-link',
  tar: [tarHeader({ type: 'symlink', name: 'root', mode: 0o777, target: '/' }, 0), tarEnd()],
}
const LINK_DIRECTORY = '/dev/.undernet-link'
const TARGET = /(?<=[ ,=]target=)[^, ]+/g
/** An instruction's keyword and flags. */
const HEAD = /^RUN(?: --\S+)+/
/** In Podman's list of what a layer changes. */
const DELETED = 2

const flag = (keywords: string, pattern: string) => new RegExp(`^(?:${keywords})(?: --\\S+)*? --${pattern}`)
/** Each with the first Podman that has it. */
const FEATURES: [since: [number, number], written: RegExp, what: string, instead: string][] = [
  [[4, 5], flag('RUN', 'network='), 'RUN --network=none', 'Leave out the flag'],
  [[4, 8], flag('ADD', 'checksum'), 'ADD --checksum', 'Check the file with sha256sum in a RUN step'],
  [
    [5, 0],
    /^(?:COPY|ADD) .*<</,
    'a copied here-document with variables or backslashes',
    `Write <<"EOF" if they are meant as they stand, or use RUN cat <<EOF >FILE`,
  ],
  [[5, 2], /^HEALTHCHECK(?: +--\S+)*? +--start-interval/, 'HEALTHCHECK --start-interval', 'Leave out the flag'],
  [[5, 3], flag('COPY|ADD', 'exclude'), '--exclude', 'List those files in .containerignore'],
  // It would add the repository's web page.
  [[5, 3], /^ADD .*(?:\bgit@|\bgit:\/\/|:\/\/\S+\.git[#\s"])/, 'ADD of a Git repository', 'Clone it in a RUN step'],
  [[5, 5], flag('COPY', 'parents'), 'COPY --parents', 'Copy each directory by itself'],
  [[6, 1], flag('COPY|ADD', 'chmod=[ugoa+=-]'), '--chmod with letters', 'Write the mode in digits, such as 755'],
]

/** @throws {AgentError} `usage` */
export function expectKnownSyntax(containerfile: string, { version }: Pick<Engine, 'version'>): void {
  for (const line of containerfile.split('\n'))
    for (const [since, written, what, instead] of FEATURES)
      if (!isAtLeast(version, ...since) && written.test(line))
        throw new AgentError('usage', `Podman ${version} cannot build ${what}: ${JSON.stringify(line.slice(0, 200))}`, {
          next: `${instead}, or build on a member with Podman ${since.join('.')} or later: \`agent --on NAME build\`.`,
        })
}

/** Keeps the targets of one build's mounts in the image. */
export class MountTargets {
  readonly #podman: Podman
  readonly #lines: string[]
  readonly #deletes: boolean
  /** The first directory on the path of Podman's storage. For /var/opt, with storage below /var, it would delete /opt. */
  readonly #confusing: string
  /** The targets that go through the link, by the step as it is written. */
  readonly #linked = new Map<string, Set<string>>()
  /** The step that is running, as it is written, if it has mounts. */
  #step: string | undefined

  constructor(podman: Podman, { version, storage }: Pick<Engine, 'version' | 'storage'>, containerfile: string) {
    this.#podman = podman
    this.#lines = containerfile.split('\n')
    this.#deletes = !isAtLeast(version, 5, 6)
    this.#confusing = `/${storage.split('/')[1]}`
  }

  /** The file for the next attempt. */
  get containerfile(): string {
    return this.#lines.map((line) => this.#rewritten(line)).join('\n')
  }

  get needsLink(): boolean {
    return this.#lines.some((line) => this.#rewritten(line) !== line)
  }

  /** Follows a build's output, and resolves with a target that a step has just deleted. The next attempt keeps it. @throws {AgentError} `usage` */
  async deletedIn(output: string): Promise<string | undefined> {
    if (!this.#deletes) return undefined
    for (const said of output.split('\n')) {
      const [, begun] = /^(?:\[\d+\/\d+\] )?STEP \d+\/\d+: (.*)$/s.exec(said) ?? []
      const step = begun && this.#lines.find((line) => this.#rewritten(line).trim() === begun.trim())
      if (step) this.#step = HEAD.test(step) ? step : undefined
      const [, image] = /--> (?:Using cache )?([0-9a-f]{11,64})$/.exec(said) ?? []
      const deleted = image && this.#step && (await this.#deletedBy(this.#step, image))
      if (deleted) return deleted
    }
    return undefined
  }

  async #deletedBy(step: string, image: string): Promise<string | undefined> {
    const plain = targetsOf(step).filter((target) => !this.#isLinked(step, target) && !isWithin(target, '/dev'))
    if (plain.length === 0) return undefined
    const query = { diffType: 'image' }
    const changes = await this.#podman.find<{ Path: string; Kind: number }[] | null>(
      'GET',
      `/images/${image}/changes`,
      {
        query,
      },
    )
    // A step can print what looks like an id.
    if (changes === undefined) return undefined
    this.#step = undefined
    // By name alone, since the directories above a target may be links.
    const names = new Set(changes?.filter(({ Kind }) => Kind === DELETED).map(({ Path }) => posix.basename(Path)))
    const deleted = plain.filter((target) => names.has(posix.basename(target)))
    const relative = deleted.find((target) => !target.startsWith('/'))
    if (relative !== undefined)
      throw new AgentError('usage', `Podman has deleted ${relative} from the image, because a step mounts over it`, {
        next: 'Give that mount an absolute target.',
      })
    this.#linked.set(step, new Set([...(this.#linked.get(step) ?? []), ...deleted]))
    return deleted[0]
  }

  /** What lies below a linked target is linked too, or it would be mounted first. */
  #isLinked(step: string, target: string): boolean {
    return [this.#confusing, ...(this.#linked.get(step) ?? [])].some((above) => isWithin(target, above))
  }

  #rewritten(line: string): string {
    if (!this.#deletes || !targetsOf(line).some((target) => this.#isLinked(line, target))) return line
    return line.replace(HEAD, (head) => {
      const flags = head.replace(TARGET, (one) => (this.#isLinked(line, one) ? `${LINK_DIRECTORY}/root${one}` : one))
      return flags.replace('RUN', `RUN --mount=type=bind,from=${LINK.name},target=${LINK_DIRECTORY}`)
    })
  }
}

function targetsOf(line: string): string[] {
  return HEAD.exec(line)?.[0].match(TARGET) ?? []
}

function isWithin(path: string, directory: string): boolean {
  return `${path}/`.startsWith(`${directory.replace(/\/$/, '')}/`)
}
