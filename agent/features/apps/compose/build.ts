/** `build` of a service. */
import { existsSync } from 'node:fs'
import { join, resolve } from 'node:path'
import { showSize } from '../../../tools/cli/measures.ts'
import { containerfileIn, type ImageBuild, SECRETS_BYTES_MAX } from '../build/commands/image.ts'
import { ignoreFilesOf } from '../build/context.ts'
import { IMAGE_PREFIX } from '../build/elsewhere.ts'
import { INPUT_NAME } from '../build/schemas.ts'
import type { Field } from './field.ts'
import { locate, readLocalFile } from './local-file.ts'
import type { Project } from './project.ts'
import { type Repository, repositoryOf } from './repository.ts'

export type Build = Pick<ImageBuild, 'inline' | 'labels' | 'contexts' | 'secrets' | 'rebuild'> & {
  context: string | Repository
  file: string | undefined
  target: string | undefined
  args: Record<string, string>
}

export function buildOf(build: Field, project: Project): Build {
  const context = contextOf(build)
  const args = (build.get('args')?.entries() ?? []).flatMap(([name, value]) => {
    const text = value.isNull ? value.tree.lookup(name) : value.value
    return text === undefined ? [] : [[name, text] as const]
  })
  const [file, inline, labels, contexts, secrets] = [
    'dockerfile',
    'dockerfile_inline',
    'labels',
    'additional_contexts',
    'secrets',
  ].map((key) => build.get(key))
  if (file) inline?.refuse('cannot be combined with `dockerfile`')
  if (typeof context !== 'string') inline?.refuse('needs a directory as its context')
  for (const key of ['cache_from', 'cache_to']) build.get(key)?.skip('members share finished images, and no steps')
  build.get('tags')?.skip('the image is named after the service')
  build.get('pull')?.skip('base images are looked up as those of services are')
  // `agent build` prefers a Containerfile, which Docker does not look for.
  const hasBoth =
    typeof context === 'string' && ['Containerfile', 'Dockerfile'].every((one) => existsSync(join(context, one)))
  return {
    context,
    file: file?.text || (hasBoth ? 'Dockerfile' : undefined),
    target: build.get('target')?.text || undefined,
    args: Object.fromEntries(args),
    ...(inline && { inline: inline.text }),
    ...(labels && { labels: Object.fromEntries(labels.entries().map(labelOf)) }),
    ...(contexts && { contexts: Object.fromEntries(contexts.entries().map(additionalContextOf)) }),
    ...(secrets && { secrets: secretsOf(secrets, project) }),
    ...(build.get('no_cache')?.flag() && { rebuild: true }),
  }
}

/** Where the local paths lead at which a build follows links. A repository is checked when it is fetched. */
export function inputsOf({ context, file, contexts = {} }: Build): string[] {
  const inputsIn = (directory: string, containerfile: string) =>
    ['.', containerfile, ...ignoreFilesOf(containerfile)].flatMap((name) => locate(resolve(directory, name)) ?? [])
  return [
    ...(typeof context === 'string' ? inputsIn(context, file ?? containerfileIn(context) ?? 'Containerfile') : []),
    ...Object.values(contexts).flatMap((one) => ('directory' in one ? inputsIn(one.directory, '') : [])),
  ]
}

function contextOf(build: Field): Build['context'] {
  const from = build.isMap ? build.get('context') : build
  const text = from?.text ?? '.'
  const repository = repositoryOf(text)
  if (repository !== undefined) return repository
  const directory = from?.path ?? build.tree.directory
  if (existsSync(`${directory}/`)) return directory
  const expected = 'must be a directory, or a Git repository as in URL.git#REF:DIRECTORY'
  // An address may contain a password, so it is not repeated.
  if (text.includes('@')) from?.refuse(`${expected}; in a password, write / as %2F and # as %23`)
  else (from ?? build).refuse(text.includes('://') ? expected : `${text} is not a directory`)
  return directory
}

function labelOf([name, field]: [string, Field]): [string, string] {
  if (/[\r\n]/.test(name + field.text)) field.refuse('must be one line')
  return [name, field.value]
}

function additionalContextOf([name, field]: [string, Field]): [string, NonNullable<Build['contexts']>[string]] {
  if (!INPUT_NAME.test(name)) field.refuse('must be named like an image')
  if (field.text.startsWith(IMAGE_PREFIX)) return [name, { image: field.text.slice(IMAGE_PREFIX.length) }]
  if (!existsSync(`${field.path}/`)) field.refuse(`must be a directory, or ${IMAGE_PREFIX}IMAGE`)
  return [name, { directory: field.path }]
}

function secretsOf(secrets: Field, { root, findings }: Project): Record<string, string> {
  const values = new Map<string, Buffer>()
  for (const item of secrets.items()) {
    const source = (item.get('source') ?? item).text
    const id = item.get('target')?.text ?? source
    const declared = root.get('secrets')?.entry(source)
    declared?.get('name')?.skip('it is handed to the builds and containers that use it')
    const [file, variable] = ['file', 'environment'].map((key) => declared?.get(key))
    const read = file && readLocalFile(file.path, SECRETS_BYTES_MAX, findings.paths)
    const text = variable?.tree.lookup(variable.text)
    if (declared === undefined) item.refuse(`there is no ${source} under the top-level \`secrets\``)
    else if (!/^\w[\w.-]{0,254}$/.test(id)) item.refuse('must be named with one word')
    else if (read?.fault !== undefined) file?.refuse(`${file.text} ${read.fault}`)
    else if (read !== undefined || text !== undefined) values.set(id, read?.bytes ?? Buffer.from(text ?? ''))
    else if (variable) variable.refuse(`set ${variable.text} in .env or in the environment`)
    else declared.refuse('needs `file` or `environment`: a node has no store of secrets or configs')
  }
  if (Buffer.concat([...values.values()]).byteLength > SECRETS_BYTES_MAX)
    secrets.refuse(`are larger than ${showSize(SECRETS_BYTES_MAX)} together`)
  return Object.fromEntries([...values].map(([id, bytes]) => [id, bytes.toString('base64')]))
}
