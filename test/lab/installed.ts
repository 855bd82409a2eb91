/** The main job, for each way to install. */
import { randomBytes } from 'node:crypto'
import { mkdtempDisposableSync, readFileSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect } from 'vitest'
import { RealAgent } from '../support/agents.ts'

/** Starts an installed `agent` twice, joins the two in a network, and has one get a file that the other has published. */
export async function exchangeFile(installed: string): Promise<void> {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-installed-'))
  const at = (name: string) => join(directory.path, name)
  await using nas = await RealAgent.start({ name: 'nas', installed })
  await using laptop = await RealAgent.start({ name: 'laptop', installed })
  await nas.json('network', 'create', 'home')
  writeFileSync(at('token'), (await nas.json<{ token: string }>('invite')).token, { mode: 0o600 })
  await laptop.json('join', '--file', at('token'))

  // Large enough for the threads of bulk connections, which are files of their own.
  const content = randomBytes(20_000_000)
  writeFileSync(at('film'), content)
  await nas.json('publish', at('film'))
  await expect.poll(() => laptop.run('get', 'film', '--to', at('copy')), { timeout: 30_000 }).toMatchObject({ code: 0 })
  expect(readFileSync(at('copy/film')).equals(content)).toBe(true)
}
