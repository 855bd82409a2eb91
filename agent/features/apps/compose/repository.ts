/** A build context in a Git repository, written as for Docker: `URL#REF:DIRECTORY`. The user's own Git fetches it, with the user's credentials. */

import { existsSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { unescape as decoded } from 'node:querystring'
import { AgentError } from '../../../base/error.ts'
import { runProgram } from '../../../base/program.ts'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import { containerfileIn } from '../build/commands/image.ts'
import { ignoreFilesOf } from '../build/context.ts'

/** An `@` in a path, or a port that is no number, may be part of a password, which would then reach messages and argument lists. */
const URLS = [
  // Without `.git`, Docker takes a web address for an archive.
  /https?:\/\/(?:[^\s#/]*@)?(?:[^\s#/@:[]+|\[[\w:.]+\])(?::\d+)?\/[^\s#@]*\.git/,
  /(?:git|ssh):\/\/(?:\w[^\s#/:]*@)?(?:\w[\w.-]*|\[[\w:.]+\])(?::\d+)?\/[^\s#@]*/,
  /git@\w[^\s#@]*/,
]
/** Neither part may look like an option of Git. */
const ADDRESS = new RegExp(
  `^(?<url>${URLS.map(({ source }) => source).join('|')})(?:#(?<ref>\\w[\\w./+@-]*)?(?::(?<directory>.*))?)?$`,
)
/** Also for submodules. The others read local files or run programs. */
const PROTOCOLS = 'https:http:ssh:git'
const LOGIN = /^(?<scheme>https?:\/\/)(?<user>[^/:]*)(?::(?<password>[^/]*))?@(?<host>[^/@]*)(?<path>\/.*)?$/
/** `printf` is built into the shell, so no argument list holds the values. */
const HELPER = `!f() { [ "$1" != get ] || printf 'password=%s\\n' "$UNDERNET_GIT_PASSWORD"; }; f`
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
  const { ref, directory } = repository
  const { url, variables } = withoutLogin(repository)
  const root = resolveLinks(mkdtempSync(join(tmpdir(), 'undernet-context-')))
  stack.defer(() => rmSync(root, { recursive: true, force: true }))
  // In a Git hook, these would point to the user's own repository.
  const inherited = Object.entries(process.env).filter(([name]) => !/^GIT_(\w*DIR\w*|WORK_TREE|INDEX_FILE)$/.test(name))
  const env = { ...Object.fromEntries(inherited), ...variables, GIT_ALLOW_PROTOCOL: PROTOCOLS }
  const git = async (...args: string[]) => {
    // The files' modes go into the image. Other users cannot enter the directory.
    const umask = process.umask(0o022)
    const running = runProgram('git', args, { cwd: root, env, signal, msMax: GIT_MS_MAX })
    process.umask(umask)
    const { status, stderr } = await running
    if (status === 0) return
    const why = status === 'missing' ? 'Git is not installed' : stderr.trim() || `\`git ${args[0]}\` did not finish`
    throw new AgentError('failed', `cannot fetch ${showRepository(repository)}: ${why}`)
  }
  await git('init', '--quiet')
  await git('remote', 'add', 'origin', url)
  await git('fetch', '--quiet', '--depth=1', 'origin', ref)
  await git('checkout', '--quiet', 'FETCH_HEAD')
  if (existsSync(join(root, '.gitmodules')))
    await git('submodule', '--quiet', 'update', '--init', '--recursive', '--depth=1')
  // It differs with each fetch, so the same commit would be built again.
  rmSync(join(root, '.git'), { recursive: true })

  // A link in the repository could lead to any of the user's files.
  const inside = (path: string, name: string) => {
    if (existsSync(path) && `${resolveLinks(path)}/`.startsWith(`${root}/`)) return path
    throw new AgentError('usage', `${showRepository(repository)} does not contain ${name}`)
  }
  const context = inside(`${join(root, directory)}/`, `the directory ${directory}`)
  const containerfile = file ?? containerfileIn(context) ?? 'Dockerfile'
  inside(resolve(context, containerfile), containerfile)
  for (const name of ignoreFilesOf(containerfile))
    if (existsSync(resolve(context, name))) inside(resolve(context, name), name)
  return context
}

/**
 * Moves a login from the address into the environment, because every local user can read argument lists. Git offers it only to that server,
 * also for submodules and after a redirect. @throws {AgentError} `usage`
 */
function withoutLogin(repository: Repository): { url: string; variables: Record<string, string> } {
  const { scheme, user = '', password = '', host, path = '' } = LOGIN.exec(repository.url)?.groups ?? {}
  if (host === undefined) return { url: repository.url, variables: {} }
  if (/\p{Cc}/u.test(decoded(user + password)))
    throw new AgentError('usage', `the login for ${showRepository(repository)} contains a control character`)
  const settings: [string, string][] = [['username', decoded(user)]]
  // An empty value turns the user's own helpers off. Without a password they come first, and then the name is tried as a token.
  if (password !== '') settings.push(['helper', ''])
  settings.push(['helper', HELPER])
  let count = Number(process.env.GIT_CONFIG_COUNT) || 0
  const variables: Record<string, string> = { UNDERNET_GIT_PASSWORD: decoded(password) }
  for (const [name, value] of settings) {
    variables[`GIT_CONFIG_KEY_${count}`] = `credential.${scheme}${host}.${name}`
    variables[`GIT_CONFIG_VALUE_${count++}`] = value
  }
  return { url: `${scheme}${host}${path}`, variables: { ...variables, GIT_CONFIG_COUNT: String(count) } }
}
