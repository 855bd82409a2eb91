/**
 * `volumes`, `tmpfs`, `secrets` and `configs` of a service.
 *
 * The project's directory is not on the node, and Podman's user could not read it if it were. So a relative path never becomes a bind: files
 * and read-only directories are copied into the app, and a writable directory becomes a volume, which starts with a copy of what is there.
 */
import { opendirSync, statSync } from 'node:fs'
import { homedir } from 'node:os'
import { join, posix, relative, resolve } from 'node:path'
import { showSize } from '../cli/measures.ts'
import { reasonOf } from '../error.ts'
import { resolveLinks } from '../exact-path.ts'
import { holdPath } from '../held-path.ts'
import type { Draft, Fields } from './draft.ts'
import type { Field } from './field.ts'
import { isBelow, locate, readLocalFile } from './local-file.ts'
import { ownedName, sharedName } from './names.ts'
import type { Project } from './project.ts'

/** Per service. In base64, this leaves 85 KiB of a manifest for everything else. */
const COPY_BYTES_MAX = 512 * 1024
/** Files and directories in one copied directory. */
const COPY_ENTRIES_MAX = 256
const TOO_MUCH = 'Put it into the image, or use an absolute path on the node'

const ENGINE_SOCKET = /\/(docker|podman|containerd)\.sock$/
/** They tune Docker Desktop, or label files for SELinux, which Podman does itself for volumes and copies. */
const HARMLESS_OPTIONS = new Set(['rw', 'z', 'Z', 'cached', 'delegated', 'consistent', 'rprivate'])
/** `nginx.conf`, but not `conf.d` or `.config`. */
const LOOKS_LIKE_FILE = /[^/.]\.(?!d$)[a-z][a-z\d]{0,9}$/i

type Mount = { from: Field; source: string; path: string; isReadOnly: boolean }
type Copy = NonNullable<Fields['files']>[number]
/** `origins` has, for the whole project, what each volume's name was made from. */
export type Mounting = { service: string; draft: Draft; project: Project; origins: Map<string, string> }

export function translateMounts(service: Field, mounting: Mounting): void {
  // An override file replaces a mount by naming the same target.
  const byPath = new Map<string, () => void>()
  for (const item of service.get('tmpfs')?.items() ?? []) shortTmpfs(item, mounting.draft)
  for (const item of service.get('volumes')?.items() ?? []) {
    const type = item.get('type')?.text
    const mount = item.isMap ? longMount(item) : shortMount(item)
    if (mount === undefined) continue
    const isPath = type === undefined ? /^[./~]/.test(mount.source) : type === 'bind'
    if (type === 'tmpfs') longTmpfs(mount, mounting.draft)
    else if (type !== undefined && type !== 'bind' && type !== 'volume')
      item.refuse(`the type ${type} is not supported`)
    else byPath.set(mount.path, () => (isPath ? addPath(mount, mounting) : addVolume(mount, mounting)))
  }
  for (const add of byPath.values()) add()
  for (const kind of ['secrets', 'configs'] as const)
    for (const item of service.get(kind)?.items() ?? []) addDeclaredFile(kind, item, mounting)
  const { files = [], binds = [] } = mounting.draft.fields
  const hidden = files.find((file) => binds.some(({ path }) => file.path.startsWith(`${path}/`)))
  if (hidden)
    service.get('volumes')?.refuse(`${hidden.path} cannot be copied into a path of the node; put it there yourself`)
}

function shortMount(from: Field): Mount | undefined {
  const parts = from.text.split(':')
  const [source = '', path = '', options = ''] = parts.length === 1 ? ['', ...parts] : parts
  const unknown = options.split(',').find((one) => one !== '' && one !== 'ro' && !HARMLESS_OPTIONS.has(one))
  if (parts.length > 3 || (parts.length > 1 && source === '') || path === '')
    from.refuse(`must be SOURCE:TARGET or SOURCE:TARGET:ro, not ${JSON.stringify(from.text)}`)
  else if (unknown !== undefined) from.refuse(`the option ${unknown} is not supported`)
  else {
    if (source.startsWith('/') && /z/i.test(options)) from.note("the node's files keep their SELinux labels")
    return { from, source, path: targetOf(path), isReadOnly: options.split(',').includes('ro') }
  }
  return undefined
}

function longMount(from: Field): Mount {
  from.get('consistency')
  from.get('bind')?.get('selinux')?.skip("the node's files keep their SELinux labels")
  const [source = '', path = ''] = ['source', 'target'].map((key) => from.get(key)?.text)
  const creates = from.get('bind')?.get('create_host_path')
  if (source.startsWith('/')) creates?.skip('a path of the node must exist')
  return { from, source, path: targetOf(path), isReadOnly: from.get('read_only')?.flag() ?? false }
}

function targetOf(path: string): string {
  return posix.resolve('/', path)
}

function addVolume(mount: Mount, mounting: Mounting): void {
  const { from, source, path } = mount
  const { service, project } = mounting
  const anonymous = `${service}:${path}`
  const name = source === '' ? ownedName(project.name, anonymous) : volumeName(from, source, project)
  if (name !== undefined) mountVolume(mount, name, source || anonymous, mounting)
}

function mountVolume({ from, path, isReadOnly }: Mount, name: string, origin: string, mounting: Mounting): void {
  const other = mounting.origins.get(name) ?? origin
  mounting.origins.set(name, other)
  if (other !== origin) from.refuse(`would be the same volume as ${other}, since both become ${name}; rename one`)
  else mounting.draft.add(from, 'volumes', { name, path, ...(isReadOnly && { readOnly: true }) })
}

function volumeName(from: Field, source: string, { root, name }: Project): string | undefined {
  const volume = root.get('volumes')?.entry(source)
  if (volume === undefined) {
    from.refuse(`there is no volume ${source} under the top-level \`volumes\`; a path starts with ./ or /`)
    return undefined
  }
  const driver = volume.get('driver')
  if (driver && driver.text !== 'local')
    driver.refuse(
      `only the driver \`local\` is supported. For a replicated volume, remove \`driver\` and \`driver_opts\`, and first run \`agent volume create ${externalName(volume, source) ?? ownedName(name, source)} --size 10GiB --copies 2\``,
    )
  const options = volume.get('driver_opts')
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

function addPath(mount: Mount, mounting: Mounting): void {
  const { from, source, path, isReadOnly } = mount
  if (ENGINE_SOCKET.test(source)) from.refuse('a node has no Docker, and does not let containers control its engine')
  else if (!source.startsWith('/')) addLocal(mount, mounting)
  else {
    from.note(`${source} must exist on the node, and its user undernet-run must have access`)
    mounting.draft.add(from, 'binds', { source: targetOf(source), path, ...(isReadOnly && { readOnly: true }) })
  }
}

function addLocal(mount: Mount, mounting: Mounting): void {
  const { from, source, path, isReadOnly } = mount
  const { draft, project } = mounting
  const local = resolve(from.tree.directory, source.replace(/^~(?=\/|$)/, homedir()))
  let copies: Copy[] | string
  let isDirectory = true
  try {
    const stats = statSync(local, { throwIfNoEntry: false })
    isDirectory = stats?.isDirectory() ?? true
    if (stats === undefined) copies = standInFor(mount)
    else copies = (isDirectory ? copyOfDirectory : copyOfFile)(local, path, roomIn(draft), project.findings.paths)
  } catch (error) {
    copies = `cannot be read (${reasonOf(error)})`
  }
  if (typeof copies === 'string') {
    from.refuse(`${source} ${copies}`)
    return
  }
  if (!isDirectory || (isReadOnly && copies.length > 0)) {
    const lost = isReadOnly ? '' : '; what the container changes in it is lost when the container is replaced'
    from.note(`${source} is copied into the container${isDirectory ? ", beside the image's own files" : lost}`)
    addCopies(from, copies, draft)
    return
  }
  const name = directoryVolume(source, local, project)
  const seeded =
    ', which gets a copy of it only once: later edits restart the service, but the volume keeps the old files. To copy it at every `agent up`, add :ro'
  from.note(`${source} becomes the volume ${name}${copies.length > 0 ? seeded : ''}`)
  mountVolume(mount, name, `${local}/`, mounting)
  addCopies(
    from,
    copies.map((copy) => ({ ...copy, seed: true })),
    draft,
  )
}

/** Docker creates a missing path as an empty directory, but in the long syntax only if `create_host_path` says so. */
function standInFor({ from, source, path }: Mount): Copy[] | string {
  const creates = from.get('bind')?.get('create_host_path')?.flag()
  if (creates === false) return 'does not exist'
  if (!LOOKS_LIKE_FILE.test(path)) return []
  if (from.isMap && !creates) return 'does not exist'
  from.note(`${source} does not exist, so ${path} is an empty directory, as in Docker. If it must be a file, create it`)
  return []
}

/** The same wherever the project is checked out. */
function directoryVolume(source: string, local: string, { name, root }: Project): string {
  const path = source.startsWith('~') ? source.replace('~', 'home') : relative(root.tree.directory, local)
  return ownedName(name, `dir-${path.replaceAll('..', 'up')}`)
}

function addCopies(from: Field, copies: readonly Copy[], draft: Draft): void {
  const others = (draft.fields.files ?? []).filter(({ path }) => !copies.some((copy) => copy.path === path))
  if (copies.length > 0) draft.set(from, 'files', [...others, ...copies])
}

function roomIn({ fields }: Draft): number {
  return (fields.files ?? []).reduce((left, { content }) => left - Buffer.byteLength(content, 'base64'), COPY_BYTES_MAX)
}

/** Returns the rest of a sentence if it cannot be copied. */
function copyOfFile(local: string, path: string, roomBytes: number, sources: Set<string>): Copy[] | string {
  const file = readLocalFile(local, COPY_BYTES_MAX, sources)
  if (file.fault === undefined && file.bytes.byteLength <= roomBytes)
    return [{ path, mode: file.mode, content: file.bytes.toString('base64') }]
  if (file.fault !== undefined && !file.fault.startsWith('is larger')) return file.fault
  return `does not fit into the ${showSize(COPY_BYTES_MAX)} of files that a service can carry. ${TOO_MUCH}`
}

/** A link to one of its files becomes a copy. Others are refused: they could lead to any of the user's files. */
function copyOfDirectory(local: string, path: string, roomBytes: number, sources: Set<string>): Copy[] | string {
  const copies: Copy[] = []
  let [entries, leftBytes] = [0, roomBytes]
  using held = holdPath(local)
  const top = resolveLinks(held.alias)
  sources.add(top)
  using directory = opendirSync(held.alias, { recursive: true })
  for (let entry = directory.readSync(); entry !== null; entry = directory.readSync()) {
    if (++entries > COPY_ENTRIES_MAX) return `has more than ${COPY_ENTRIES_MAX} files. ${TOO_MUCH}`
    if (entry.isDirectory()) continue
    const below = relative(held.alias, join(entry.parentPath, entry.name))
    const isLink = entry.isSymbolicLink()
    if (!entry.isFile() && !isLink) return `contains ${below}, which is not a regular file`
    const target = isLink ? locate(join(local, below)) : undefined
    if (isLink && !(target !== undefined && isBelow(top, target) && statSync(target).isFile()))
      return `contains ${below}, a symbolic link that leads to no file in that directory. Mount its target instead`
    const copy = copyOfFile(join(local, below), posix.join(path, below), leftBytes, sources)
    if (typeof copy === 'string') return `contains ${below}, which ${copy}`
    copies.push(...copy)
    leftBytes -= Buffer.byteLength(copy[0]?.content ?? '', 'base64')
  }
  // The same directory must give the same app.
  return copies.sort((a, b) => (a.path < b.path ? -1 : 1))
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
    const copies = copyOfFile(local, path, roomIn(draft), project.findings.paths)
    if (typeof copies === 'string') file.refuse(`${file.text} ${copies}`)
    else
      addCopies(
        item,
        copies.map((copy) => ({ ...copy, mode })),
        draft,
      )
  } else if (text !== undefined) addCopies(item, [{ path, mode, content: Buffer.from(text).toString('base64') }], draft)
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
