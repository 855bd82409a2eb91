/** A content address proves what a store path contains, but not that a name should mean it. On real agents, with a real Nix store. */
import { randomBytes } from 'node:crypto'
import { mkdirSync, writeFileSync } from 'node:fs'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { ArtifactDetail, PublishResult } from '../../../agent/features/artifacts/schemas.ts'
import { run } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { openRunLab, type RunLab } from '../apps/run-lab.ts'
import { findsNamed, refuses, SOON_MS_MAX, says } from '../members.ts'

const app = (environment: string) => ['run', '--env-path', environment, '--node', 'nas', '--dry-run', '--', 'true']

describe('a content-addressed store path that is published under a name', needs('rootless podman', 'nix'), () => {
  let net: RunLab
  let root = ''
  let cid = ''
  const get = (ref: string, to: string) => ['get', ref, '--to', net.lab.path(to)]

  beforeAll(async () => {
    net = await openRunLab()
    const directory = net.lab.path('backup')
    mkdirSync(directory)
    writeFileSync(`${directory}/salt`, randomBytes(8))
    root = (await run('nix-store', ['--add', directory])).stdout.trim()
    // Another key's signature must not keep the publisher from adding its own.
    const [secret, known] = [net.lab.path('secret'), net.lab.path('public')]
    await run('nix-store', ['--generate-binary-cache-key', 'other-1', secret, known])
    await run('nix', ['--extra-experimental-features', 'nix-command', 'store', 'sign', '-k', secret, root])
    cid = (await net.pi.json<PublishResult>('publish', root, '--name', 'backup')).artifact.cid
    await findsNamed(net.laptop, 'backup')
  })
  afterAll(async () => {
    await net?.[Symbol.asyncDispose]()
    if (root !== '') await run('nix-store', ['--delete', root])
  })

  test('is accepted by name from a member with content:sign', async () => {
    await expect.poll(() => net.laptop.run(...app('backup')), { timeout: SOON_MS_MAX }).toMatchObject({ code: 0 })
    await says(net.laptop, ...get('backup', 'signed'))
  })

  test('is refused by name without that grant', async () => {
    const { laptop } = net
    await says(laptop, 'deny', 'pi', 'content:sign', '--yes')
    await expect.poll(() => laptop.run(...app('backup')), { timeout: SOON_MS_MAX }).toMatchObject({ code: 4 })
    for (const words of [app('backup'), get('backup', 'refused'), get('pi/backup', 'refused'), ['pin', 'backup']])
      expect(await refuses(laptop, ...words)).toContain('does not trust')
    expect((await laptop.json<ArtifactDetail>('show', 'backup')).refused).toContain('does not trust')
  })

  test('is still accepted by its path or CID, and by name on its own publisher', async () => {
    for (const words of [app(root), app(cid), get(cid, 'by-cid'), ['pin', cid]]) await says(net.laptop, ...words)
    await says(net.pi, ...app('backup'))
  })
})
