/** Fetching a build context with real Git: who gets to see the login in its address. */
import { once } from 'node:events'
import { globSync, readFileSync } from 'node:fs'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { afterEach, beforeEach, describe, expect, it, onTestFinished, vi } from 'vitest'
import { checkOut } from '../../../../../agent/features/apps/compose/repository.ts'
import { needs } from '../../../../support/needs.ts'

/** Asks for a login, and notes it together with the argument lists that name this server. */
async function gitServer(redirect?: string) {
  const seen = { logins: [] as string[], programs: '' }
  const server = createServer(({ headers: { authorization, host = '' }, url }, response) => {
    if (redirect) return void response.writeHead(302, { location: `http://${redirect}${url}` }).end()
    if (!authorization) return void response.writeHead(401, { 'www-authenticate': 'Basic realm="x"' }).end()
    seen.logins.push(atob(authorization.slice('Basic '.length)))
    seen.programs += argumentLists().filter((one) => one.includes(host))
    response.writeHead(404).end()
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  onTestFinished(() => void server.close())
  return { seen, host: `127.0.0.1:${(server.address() as AddressInfo).port}` }
}

function argumentLists(): string[] {
  return globSync('/proc/[0-9]*').map((path) => {
    try {
      return readFileSync(`${path}/cmdline`, 'utf8')
    } catch {
      return ''
    }
  })
}

/** Resolves with the error, since no server here has a repository. */
async function fetching(url: string): Promise<string> {
  using stack = new DisposableStack()
  return await checkOut({ url, ref: 'HEAD', directory: '.' }, undefined, stack, AbortSignal.timeout(20_000)).catch(
    String,
  )
}

describe('the login in a Git address', needs('git'), () => {
  beforeEach(() => void vi.stubEnv('GIT_TERMINAL_PROMPT', '0'))
  afterEach(() => void vi.unstubAllEnvs())

  it.each([
    ['me:SECRET%2F$x', 'me:SECRET/$x'],
    ['SECRET', 'SECRET:'],
  ])('%s reaches its server, and no argument list or error', async (written, sent) => {
    const { seen, host } = await gitServer()
    expect(await fetching(`http://${written}@${host}/x.git`)).not.toContain('SECRET')
    expect(seen.logins).toEqual([sent])
    expect(seen.programs).toContain('remote-http')
    expect(seen.programs).not.toContain('SECRET')
  })

  it('does not follow a redirect to another server', async () => {
    const other = await gitServer()
    const { host } = await gitServer(other.host)
    expect(await fetching(`http://me:SECRET@${host}/x.git`)).toContain(other.host)
    expect(other.seen.logins).toEqual([])
  })

  it('cannot add lines to what Git is told', async () => {
    expect(await fetching('http://me:x%0Ahost=y@127.0.0.1:9/x.git')).toContain('control character')
  })
})
