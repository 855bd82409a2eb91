/** `agent build`: builds an image or a Nix derivation, and publishes it. */
import { existsSync, readFileSync, statSync } from 'node:fs'
import { basename, join, resolve } from 'node:path'
import { AgentError, reasonOf } from '../../../../base/error.ts'
import { printable, shellWord } from '../../../../base/printable.ts'
import { holdPath } from '../../../../linux/files/held-path.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../../tools/cli/command-line.ts'
import { showSize } from '../../../../tools/cli/measures.ts'
import { report } from '../../../artifacts/commands/publish.ts'
import type { PublishResult } from '../../../artifacts/schemas.ts'
import { nixSettings } from '../../../nix/client-conf.ts'
import { nixConfOf } from '../../../nix/install/settings.ts'
import { variableIn } from '../../commands/flags.ts'
import { IMAGE_PREFIX } from '../elsewhere.ts'
import { buildWithNix, isFlakeReference } from '../nix.ts'
import { buildImage, containerfileIn, type ImageBuild, SECRETS_BYTES_MAX } from './image.ts'

type Naming = { name?: string; network?: string }
type Options = Naming & { file?: string; target?: string; rebuild?: boolean } & Partial<
    Record<'buildArg' | 'label' | 'secret' | 'buildContext', string[]>
  >

export function addBuild(line: CommandLine): void {
  const repeated = (one: string, all: string[] = []) => [...all, one]
  const command = line
    .command({
      usage: 'build [source]',
      summary: 'build an image or a Nix derivation, unless a member has, and publish it',
      details:
        'The source is a directory with a Containerfile or Dockerfile (default: the current one), a Nix file, a flake (./flake.nix, .#hello) or a derivation. As in Nix, site#hello means the flake registry: write ./site#hello for a directory. A source with # is an image only with --file. Podman builds an image, which needs `sudo agent install --run`; Nix builds the others with your rights, and leaves the link ./result. If a member with the grant content:sign has built the same, nothing is built. For Nix, that needs `sudo agent install --nix`, unless you started the agent yourself.',
      examples: [
        ['build . --name team/site:1', 'an image, for `agent run --image team/site:1`'],
        ['build ./hello.nix --name hello', 'an environment, for `agent run --env-path hello`'],
      ],
      flagHints: [
        [/^--tag/, 'Use --name or -t.'],
        [/^--no-cache$/, 'Use --rebuild.'],
      ],
    })
    .option('-t, --name <name>', 'name to publish it under (default: that of the directory or derivation)', onlyName)
    .option(...IN_NETWORK)
    .optionsGroup('For images:')
    .option('-f, --file <path>', 'the Containerfile')
    .option('--target <stage>', 'build up to this stage')
    .option('--build-arg <name=value>', 'a value for ARG; repeatable', repeated)
    .option('--label <name=value>', 'a label of the image; repeatable', repeated)
    .option('--secret <id=name,src=file>', 'a file for RUN --mount=type=secret; repeatable', repeated)
    .option(
      '--build-context <name=path>',
      'a directory, or docker-image://IMAGE, for --from=name; repeatable',
      repeated,
    )
    .option('--rebuild', 'build every step again, even if nothing has changed')
  line.asks<[string | undefined], Options>(command, async (session, options, source = '.') => {
    const { name, network, ...forImages } = options
    const isReference = isFlakeReference(source)
    // Another user could make a directory that is named like the source with its attribute.
    const mayBeImage = !isReference && !source.includes('#')
    if (options.file !== undefined || (mayBeImage && containerfileIn(source) !== undefined))
      return await image(session, source, options)
    if (!isReference) checkNixSource(source)
    if (Object.keys(forImages).length > 0)
      throw new AgentError(
        'usage',
        'flags such as --target, --build-arg and --rebuild are for images, and this is a Nix build',
      )
    if (session.client.isRemote)
      throw new AgentError('usage', 'a Nix build only works on the machine where you run it', {
        next: 'Run it without --on or an endpoint. Members then get the result from this machine.',
      })
    const signal = session.interrupted()
    const storePath = await buildWithNix(source, await cacheSettings(session), signal)
    report(
      session,
      await session.client.post<PublishResult>('publish', { storePath, name, network }, signal),
      network === undefined ? {} : { network },
    )
  })
}

/** Docker takes several, so the last one must not win silently. */
function onlyName(name: string, earlier: string | undefined): string {
  if (earlier === undefined) return name
  throw new AgentError('usage', `a build has one name, but you gave ${earlier} and ${name}`, {
    next: 'Run the command once for each name. An unchanged source is not built again.',
  })
}

/** Nix runs with the caller's rights, and Podman does not. So the user's words choose Nix, never the files of a directory, which may be fetched. */
function checkNixSource(source: string): void {
  const [place = '', attribute] = source.split('#')
  if (/\.(?:nix|drv)$/.test(place) && existsSync(place) && statSync(place).isFile()) return
  const file = ['flake.nix', 'default.nix'].find((one) => existsSync(join(place, one)))
  if (file === undefined)
    throw new AgentError('usage', `there is nothing to build in ${source}`, {
      next: 'Give a directory with a Containerfile, a Nix file, or a flake such as ./flake.nix or nixpkgs#hello.',
    })
  if (attribute === undefined)
    throw new AgentError('usage', `${resolve(place)} has a ${file}, but no Containerfile`, {
      next: `A Nix build runs with your rights. If you trust that directory, name the file: agent build ${shellWord(resolve(place, file))}`,
    })
}

/** Nix runs what a trusted key has signed. So another user's agent gets that trust only from nix.conf, as `agent install --nix` writes it. */
async function cacheSettings({ client }: Session): Promise<[string, string][]> {
  if (!(await client.isOwn())) return []
  const { url, publicKey } = await nixConfOf(client)
  return nixSettings(url, publicKey)
}

async function image(session: Session, context: string, options: Options): Promise<void> {
  const { name = nameOf(context), file, buildArg = [], label = [], secret = [], buildContext = [], ...rest } = options
  const tagged = /:[^/]+$/.test(name) ? name : `${name}:latest`
  const args = Object.fromEntries(buildArg.map(variableIn))
  const wanted = {
    ...rest,
    name: tagged,
    context,
    file: file && resolve(file),
    args,
    labels: Object.fromEntries(label.map((one) => pairIn(one, '--label'))),
    secrets: Object.fromEntries(secret.map(secretIn)),
    contexts: Object.fromEntries(buildContext.map(contextIn)),
  }
  const built = await buildImage(session, wanted, session.interrupted())
  const { terminal, isJson } = session
  if (isJson) return terminal.json(built)
  terminal.print(
    printable(
      built.foundOn === null ? `Built ${built.image}` : `Found ${built.image}, which ${built.foundOn} has built.`,
    ),
    `  Run it with: agent run --image ${printable(tagged)}${options.network ? ` --network ${printable(options.network)}` : ''}`,
  )
}

function pairIn(text: string, flag: string): [string, string] {
  const [, name, value = ''] = /^([^=]+)=(.*)$/s.exec(text) ?? []
  if (name === undefined) throw new AgentError('usage', `${flag} takes NAME=VALUE`)
  return [name, value]
}

function contextIn(text: string): [string, NonNullable<ImageBuild['contexts']>[string]] {
  const [name, value] = pairIn(text, '--build-context')
  if (value.startsWith(IMAGE_PREFIX)) return [name, { image: value.slice(IMAGE_PREFIX.length) }]
  if (value !== '' && existsSync(`${value}/`)) return [name, { directory: resolve(value) }]
  throw new AgentError('usage', `the context ${name} must be a directory, or ${IMAGE_PREFIX}IMAGE`)
}

function secretIn(text: string): [string, string] {
  const [, id, path = ''] = /^id=([\w.-]+),(?:src|source)=(.+)$/.exec(text) ?? []
  if (id === undefined) throw new AgentError('usage', '--secret takes id=NAME,src=FILE')
  try {
    if (statSync(path).size > SECRETS_BYTES_MAX) throw new Error(`it is larger than ${showSize(SECRETS_BYTES_MAX)}`)
    using held = holdPath(path)
    return [id, readFileSync(held.alias, 'base64')]
  } catch (cause) {
    throw new AgentError('usage', `cannot read the secret ${path}: ${reasonOf(cause)}`, { cause })
  }
}

function nameOf(directory: string): string {
  return (
    basename(resolve(directory))
      .toLowerCase()
      .match(/[a-z0-9]+/g)
      ?.join('-') ?? 'app'
  )
}
