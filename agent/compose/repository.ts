/** A build context in a Git repository, written as for Docker: `URL#REF:DIRECTORY`. The user's own Git fetches it, with the user's credentials. */
import { execFile } from 'node:child_process'
import { existsSync, mkdtempSync, realpathSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { promisify } from 'node:util'
import { containerfileIn } from '../build/commands/image.ts'
import { IGNORE_FILES } from '../build/context.ts'
import { AgentError, reasonOf } from '../error.ts'

/** Without `.git`, Docker takes a web address for an archive. Neither part may look like an option of Git. */
const ADDRESS =
  /^(?<url>https?:\/\/[^\s#]+\.git|(?:git:\/\/|ssh:\/\/|git@)\w[^\s#]*)(?:#(?<ref>\w[\w./+@-]*)?(?::(?<directory>.*))?)?$/
/** Also for submodules. The others read local files or run programs. */
const PROTOCOLS = 'https:http:ssh:git'
/** For each command. */
const GIT_MS_MAX = 30 * 60_000

export type Repository = { url: string; ref: string; directory: string }

export function repositoryOf(text: string): Repository | undefined {
  const { url, ref, directory } = ADDRESS.exec(text)?.groups ?? {}
  return url === undefined ? undefined : { url, ref: ref ?? 'HEAD', directory: directory || '.' }
}

/** Without the token that an address may hold. */
export function showRepository({ url, ref }: Repository): string {
  return `${url.replace(/(?<=^\w+:\/\/)[^/]*@/, '')}${ref === 'HEAD' ? '' : `#${ref}`}`
}

/** Fetches one commit into a directory that lasts as long as `stack`. Resolves with the context's path. @throws {AgentError} `failed`, `usage` */
export async function checkOut(
  repository: Repository,
  file: string | undefined,
  stack: DisposableStack,
  signal: AbortSignal,
): Promise<string> {
  const { url, ref, directory } = repository
  const root = realpathSync(mkdtempSync(join(tmpdir(), 'undernet-context-')))
  stack.defer(() => rmSync(root, { recursive: true, force: true }))
  // In a Git hook, these would point to the user's own repository.
  const inherited = Object.entries(process.env).filter(([name]) => !/^GIT_(\w*DIR\w*|WORK_TREE|INDEX_FILE)$/.test(name))
  const env = { ...Object.fromEntries(inherited), GIT_ALLOW_PROTOCOL: PROTOCOLS }
  const git = (...args: string[]) => promisify(execFile)('git', args, { cwd: root, env, signal, timeout: GIT_MS_MAX })
  try {
    await git('init', '--quiet')
    await git('remote', 'add', 'origin', url)
    await git('fetch', '--quiet', '--depth=1', 'origin', ref)
    await git('checkout', '--quiet', 'FETCH_HEAD')
    if (existsSync(join(root, '.gitmodules')))
      await git('submodule', '--quiet', 'update', '--init', '--recursive', '--depth=1')
  } catch (cause) {
    signal.throwIfAborted()
    const { code, stderr } = cause as { code?: unknown; stderr?: string }
    const why = code === 'ENOENT' ? 'Git is not installed' : stderr?.trim() || reasonOf(cause)
    throw new AgentError('failed', `cannot fetch ${showRepository(repository)}: ${why}`, { cause })
  }
  // It differs with each fetch, so the same commit would be built again.
  rmSync(join(root, '.git'), { recursive: true })

  // A link in the repository could lead to any of the user's files.
  const inside = (path: string, name: string) => {
    if (existsSync(path) && `${realpathSync(path)}/`.startsWith(`${root}/`)) return path
    throw new AgentError('usage', `${showRepository(repository)} does not contain ${name}`)
  }
  const context = inside(`${join(root, directory)}/`, `the directory ${directory}`)
  const containerfile = file ?? containerfileIn(context) ?? 'Dockerfile'
  inside(resolve(context, containerfile), containerfile)
  for (const name of IGNORE_FILES) if (existsSync(join(context, name))) inside(join(context, name), name)
  return context
}
