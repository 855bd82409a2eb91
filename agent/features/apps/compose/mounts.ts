/** `volumes`, `volumes_from`, `tmpfs`, `secrets` and `configs` of a service. Relative paths are finished by local-mounts.ts. */
import { statSync } from 'node:fs'
import { homedir } from 'node:os'
import { posix, relative, resolve } from 'node:path'
import { FILES_MAX } from '../../../../protocols/run/app.ts'
import { directoryVolumeOf } from '../../../../protocols/run/directory-volume.ts'
import { reasonOf } from '../../../base/error.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import { COPY_BYTES_MAX, copyOfDirectory, copyOfFile, directoryAt, type Room } from './copies.ts'
import type { Draft } from './draft.ts'
import type { Field } from './field.ts'
import { type Copy, type LocalMount, realOf } from './local-mounts.ts'
import { ownedName, sharedName } from './names.ts'
import type { Project } from './project.ts'
import { subpathOf } from './subpaths.ts'

const SLAVE = /^r?slave$/
const ENGINE_SOCKET = /\/(docker|podman|containerd)\.sock$/
/** They tune Docker Desktop, or label files for SELinux, which Podman does itself for volumes and copies. */
const HARMLESS_OPTIONS = new Set(['rw', 'z', 'Z', 'cached', 'delegated', 'consistent', 'rprivate'])
/** `nginx.conf`, but not `conf.d` or `.config`. */
const LOOKS_LIKE_FILE = /[^/.]\.(?!d$)[a-z][a-z\d]{0,9}$/i

type Mount = { from: Field; source: string; path: string; isReadOnly: boolean; isSlave: boolean }
/** `origins` has, for the whole project, what each volume's name was made from. */
export type Mounting = { service: string; draft: Draft; project: Project; origins: Map<string, string> }

/** Returns the mounts of relative paths. */
export function translateMounts(service: Field, mounting: Mounting): LocalMount[] {
  // These must fit into the app, whereas a relative path need not.
  for (const kind of ['secrets', 'configs'] as const)
    for (const item of service.get(kind)?.items() ?? []) addDeclaredFile(kind, item, mounting)
  for (const item of service.get('tmpfs')?.items() ?? []) shortTmpfs(item, mounting.draft)
  const locals: LocalMount[] = []
  for (const { owner, ...mount } of mountsOf(service, mounting, [mounting.service]).values()) {
    const { from, source } = mount
    const type = from.get('type')?.text
    const isPath = type === undefined ? /^[./~]/.test(source) : type === 'bind'
    if (type === 'tmpfs') longTmpfs(mount, mounting.draft)
    else if (type !== undefined && type !== 'bind' && type !== 'volume')
      from.refuse(`the type ${type} is not supported`)
    else if (mount.isSlave && !source.startsWith('/'))
      from.refuse('only an absolute path can follow mounts of the node')
    else if (!isPath) addVolume(mount, { ...mounting, service: owner })
    else if (ENGINE_SOCKET.test(source))
      from.refuse('a node has no Docker, and does not let containers control its engine')
    else if (source.startsWith('/')) addBind(mount, mounting)
    else locals.push(...localMount(mount, mounting))
  }
  return locals
}

/** By target: an override file replaces a mount by naming the same. `chain` has the service, after those that take its volumes. */
function mountsOf(
  service: Field,
  mounting: Mounting,
  chain: readonly string[],
): Map<string, Mount & { owner: string }> {
  const mounts = new Map<string, Mount & { owner: string }>()
  for (const item of service.get('volumes_from')?.items() ?? []) {
    const [name = '', mode = 'rw'] = item.text.split(':')
    const other = mounting.project.services.get(name)
    if (other === undefined || !['ro', 'rw'].includes(mode)) item.refuse('must name a service of this file')
    else if (chain.includes(name)) item.refuse('goes in a circle')
    else {
      item.note(`shares the \`volumes\` of ${name}, but not those that only its image declares`)
      for (const [path, mount] of mountsOf(other, mounting, [...chain, name]))
        mounts.set(path, { ...mount, isReadOnly: mount.isReadOnly || mode === 'ro' })
    }
  }
  for (const item of service.get('volumes')?.items() ?? []) {
    const mount = item.isMap ? longMount(item) : shortMount(item)
    if (mount !== undefined) mounts.set(mount.path, { ...mount, owner: chain.at(-1) ?? '' })
  }
  return mounts
}

function shortMount(from: Field): Mount | undefined {
  const parts = from.text.split(':')
  const [source = '', path = '', options = ''] = parts.length === 1 ? ['', ...parts] : parts
  const unknown = options
    .split(',')
    .find((one) => one !== '' && one !== 'ro' && !SLAVE.test(one) && !HARMLESS_OPTIONS.has(one))
  if (parts.length > 3 || (parts.length > 1 && source === '') || path === '')
    from.refuse(`must be SOURCE:TARGET or SOURCE:TARGET:ro, not ${JSON.stringify(from.text)}`)
  else if (unknown !== undefined) from.refuse(`the option ${unknown} is not supported`)
  else {
    if (source.startsWith('/') && /z/i.test(options)) from.note("the node's files keep their SELinux labels")
    return {
      from,
      source,
      path: targetOf(path),
      isReadOnly: options.split(',').includes('ro'),
      isSlave: options.split(',').some((one) => SLAVE.test(one)),
    }
  }
  return undefined
}

function longMount(from: Field): Mount {
  from.get('consistency')
  from.get('bind')?.get('selinux')?.skip("the node's files keep their SELinux labels")
  const [source = '', path = ''] = ['source', 'target'].map((key) => from.get(key)?.text)
  const propagation = from.get('bind')?.get('propagation')
  const isSlave = SLAVE.test(propagation?.text ?? '')
  if (!isSlave && propagation?.text !== 'rprivate') propagation?.refuse('only `rprivate` and `rslave` are supported')
  const creates = from.get('bind')?.get('create_host_path')
  if (source.startsWith('/')) creates?.skip('a path of the node must exist')
  return { from, source, path: targetOf(path), isReadOnly: from.get('read_only')?.flag() ?? false, isSlave }
}

function targetOf(path: string): string {
  return posix.resolve('/', path)
}

function addVolume({ from, source, path, isReadOnly }: Mount, { service, project, origins, draft }: Mounting): void {
  const origin = source || `${service}:${path}`
  const name = source === '' ? ownedName(project.name, origin) : volumeName(from, source, project)
  if (name === undefined) return
  const other = origins.get(name) ?? origin
  origins.set(name, other)
  const subpath = posix.join('.', from.get('volume')?.get('subpath')?.text ?? '').replace(/\/$/, '')
  if (other !== origin) from.refuse(`would be the same volume as ${other}, since both become ${name}; rename one`)
  else
    draft.add(from, 'volumes', {
      name,
      path,
      ...(subpath !== '.' && { subpath }),
      ...(isReadOnly && { readOnly: true }),
    })
}

function volumeName(from: Field, source: string, { root, name }: Project): string | undefined {
  const volume = root.get('volumes')?.entry(source)
  if (volume === undefined) {
    from.refuse(`there is no volume ${source} under the top-level \`volumes\`; a path starts with ./ or /`)
    return undefined
  }
  const driver = volume.get('driver')
  const options = volume.get('driver_opts')
  if (driver && driver.text !== 'local' && driver.text !== 'undernet')
    driver.refuse('only `local` and `undernet` are supported. For copies, write `x-undernet: { copies: 2 }` instead')
  if (driver?.text !== 'undernet' && options?.entries().some(([, value]) => value.text !== ''))
    options.refuse('Podman cannot mount anything without root. Mount it on the node and use its absolute path')
  volume.get('labels')?.skip('only containers have labels')
  return externalName(volume, source) ?? ownedName(name, source)
}

/** The name of a volume or network that is not the project's own. */
export function externalName(declared: Field, key: string): string | undefined {
  if (isExternal(declared))
    declared.get('external')?.note('is created if the node does not have it; nothing of Docker is used')
  return sharedNameOf(declared, key)
}

/** The same, without a note. */
export function sharedNameOf(declared: Field, key: string): string | undefined {
  const name =
    (declared.get('external')?.get('name') ?? declared.get('name'))?.text ?? (isExternal(declared) ? key : undefined)
  return name ? sharedName(name) : undefined
}

function isExternal(declared: Field): boolean {
  const external = declared.get('external')
  return external !== undefined && (external.isMap || external.flag() === true)
}

function addBind({ from, source, path, isReadOnly, isSlave }: Mount, { draft }: Mounting): void {
  from.note(`${source} must exist on the node, and its user undernet-run must have access`)
  draft.add(from, 'binds', {
    source: targetOf(source),
    path,
    ...(isReadOnly && { readOnly: true }),
    ...(isSlave && { slave: true }),
  })
}

/** None if it is refused. */
function localMount(mount: Mount, { draft, project, origins }: Mounting): LocalMount[] {
  const { from, path, isReadOnly } = mount
  const local = resolve(from.tree.directory, mount.source.replace(/^~(?=\/|$)/, homedir()))
  const source = mount.source.startsWith('~') ? mount.source : relative(project.root.tree.directory, local)
  const { paths } = project.findings
  const volume = directoryVolumeOf(project.name)
  try {
    const stats = statSync(local, { throwIfNoEntry: false })
    const real = realOf(local)
    let copies: Copy[] | string | undefined
    if (stats === undefined) copies = expectOptional(mount) ?? [directoryAt(path)]
    else if (!stats.isFile() && !stats.isDirectory()) copies = 'is not a regular file or a directory'
    else if (isReadOnly) copies = (stats.isFile() ? copyOfFile : copyOfDirectory)(local, path, roomIn(draft), paths)
    if (typeof copies === 'string') from.refuse(`${mount.source} ${copies}`)
    else if (origins.has(volume)) from.refuse(`needs the volume ${volume}, so rename the volume ${origins.get(volume)}`)
    else {
      if (stats !== undefined) paths.add(real)
      if (isReadOnly) addCopies(from, copies ?? [], draft)
      else
        from.note(
          `what containers write there is kept on their machine, and not in ${mount.source}: \`agent cp\` gets it`,
        )
      const ownVolume = ownedName(project.name, `dir-${source.replace(/^~/, 'home').replaceAll('..', 'up')}`)
      const carried = isReadOnly ? copies : undefined
      return [{ source, path, isReadOnly, real, subpath: subpathOf(source), copies: carried, ownVolume }]
    }
  } catch (error) {
    from.refuse(`${mount.source} cannot be read (${reasonOf(error)})`)
  }
  return []
}

/** Docker creates a missing path as an empty directory, but in the long syntax only if `create_host_path` says so. */
function expectOptional({ from, source, path }: Mount): string | undefined {
  const creates = from.get('bind')?.get('create_host_path')?.flag()
  if (creates === false) return 'does not exist'
  if (!LOOKS_LIKE_FILE.test(path)) return undefined
  if (from.isMap && !creates) return 'does not exist'
  from.note(`${source} does not exist, so ${path} is an empty directory, as in Docker. If it must be a file, create it`)
  return undefined
}

function addCopies(from: Field, copies: readonly Copy[], draft: Draft): void {
  const others = (draft.fields.files ?? []).filter(({ path }) => !copies.some((copy) => copy.path === path))
  if (copies.length > 0) draft.set(from, 'files', [...others, ...copies])
}

function roomIn({ fields: { files = [] } }: Draft): Room {
  const bytes = files.reduce((left, { content }) => left - Buffer.byteLength(content, 'base64'), COPY_BYTES_MAX)
  return { bytes, entries: FILES_MAX - files.length }
}

function addDeclaredFile(kind: 'secrets' | 'configs', item: Field, { draft, project }: Mounting): void {
  const source = (item.get('source') ?? item).text
  const path = posix.resolve(kind === 'secrets' ? '/run/secrets' : '/', item.get('target')?.text ?? source)
  const mode = item.get('mode')?.mode() ?? 0o444
  const declared = project.root.get(kind)?.entry(source)
  if (declared === undefined) {
    item.refuse(`there is no ${source} under the top-level \`${kind}\``)
    return
  }
  declared.get('name')?.skip('it is copied into the containers that use it')
  const [file, variable, content] = ['file', 'environment', 'content'].map((key) => declared.get(key))
  const text = variable ? variable.tree.lookup(variable.text) : content?.text
  if (file !== undefined) {
    const local = resolve(file.tree.directory, file.text.replace(/^~(?=\/)/, homedir()))
    const copies =
      copyOfFile(local, path, roomIn(draft), project.findings.paths) ??
      `does not fit into the ${showSize(COPY_BYTES_MAX)} that a service can carry. Mount it under \`volumes\` instead`
    if (typeof copies === 'string') file.refuse(`${file.text} ${copies}`)
    else
      addCopies(
        item,
        copies.map((copy) => ({ ...copy, mode })),
        draft,
      )
  } else if (text !== undefined)
    addCopies(item, [{ path, mode, content: Buffer.from(text).toString('base64'), readOnly: true }], draft)
  else if (variable) variable.refuse(`set ${variable.text} in .env or in the environment`)
  else declared.refuse('needs `file` or `environment`: a node has no store of secrets or configs')
}

function shortTmpfs(item: Field, draft: Draft): void {
  const [path = '', ...options] = item.text.split(/[:,]/)
  draft.add(item, 'tmpfs', { path: targetOf(path), options }, (one) => one.path)
}

function longTmpfs({ from, path, isReadOnly }: Mount, draft: Draft): void {
  const [size, mode] = [from.get('tmpfs')?.get('size')?.bytes(), from.get('tmpfs')?.get('mode')?.mode()]
  const options = [size && `size=${size}`, mode && `mode=${mode.toString(8)}`, isReadOnly && 'ro']
  draft.add(from, 'tmpfs', { path, options: options.filter((one) => typeof one === 'string') }, (one) => one.path)
}
