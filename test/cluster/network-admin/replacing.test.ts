/** A machine goes, and another comes: no tag returns to an older image, no denial is lost, and nothing is adopted unasked. */
import { randomBytes } from 'node:crypto'
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { PolicyView } from '../../../agent/features/network-admin/policy/schemas.ts'
import type { RealAgent } from '../../support/agents.ts'
import { copy, imageAt, writeImage } from '../../support/images.ts'
import { needs } from '../../support/needs.ts'
import { allSee, findsNamed, invite, joinWith, Lab, membersOf, publish, refuses, says } from '../members.ts'

describe('a household that replaces its laptop', needs('skopeo'), () => {
  let lab: Lab
  let [nas, pi, laptop] = [] as unknown as [RealAgent, RealAgent, RealAgent]
  let [older, newer] = ['', '']
  const start = (name: string, ...flags: string[]) => lab.start({ name, flags: ['--no-open', ...flags] })
  const at = async (agent: RealAgent, name: string) => imageAt((await agent.status()).http ?? '', `home/${name}`)
  const manifestOn = async (agent: RealAgent, name: string) =>
    await fetch(`${(await agent.status()).http}/v2/home/${name.replace(':', '/manifests/')}`)
  const digestOn = async (agent: RealAgent, name: string) =>
    (await manifestOn(agent, name)).headers.get('docker-content-digest')
  const mayUse = async (who: string, what: string) => (await nas.run('policy', 'explain', who, 'nas', what)).code === 0

  async function push(agent: RealAgent, name: string): Promise<string> {
    const image = writeImage(lab.path(randomBytes(8).toString('hex')), { layers: [randomBytes(999)] })
    await copy(`oci:${image.directory}`, await at(agent, name))
    for (const other of [nas, pi]) await expect.poll(() => digestOn(other, name)).toBe(image.digest)
    return image.digest
  }

  beforeAll(async () => {
    lab = await Lab.open()
    ;[nas, pi, laptop] = [await start('nas'), await start('pi'), await start('laptop')]
    await says(nas, 'network', 'create', 'home')
    await joinWith(pi, await invite(nas))
    await joinWith(laptop, await invite(nas, '--label', 'role=dev'))
    await allSee([nas, pi, laptop], ['nas', 'pi', 'laptop'])
    await says(nas, 'deny', 'laptop', 'web')
    await says(nas, 'allow', 'laptop', 'api:read')
    await says(nas, 'network', 'delegate', 'home', 'laptop')
  })
  afterAll(() => lab?.[Symbol.asyncDispose]())

  test('takes no empty or cut-off input for a policy', async () => {
    const { text, id } = await nas.client.get<PolicyView>('policy')
    const cut = text.slice(0, text.indexOf('[[grants]]\nfrom = "peer:'))
    for (const empty of ['', '\r\n', '# Anything not granted is denied.\n', '{}']) {
      expect(await refuses(nas, 'policy', 'set', lab.file('empty.toml', empty), '--yes')).toContain('empty or cut off')
      await expect(nas.client.put('policy', { text: empty, force: true })).rejects.toThrow('empty or cut off')
    }
    expect(await refuses(nas, 'policy', 'set', lab.file('cut.toml', cut))).toMatch(
      /laptop -> \*: .*deny service:connect web.*--yes/s,
    )
    await expect(nas.client.put('policy', { text: cut })).rejects.toThrow('deny service:connect web')
    expect((await nas.client.get<PolicyView>('policy')).id).toBe(id)
  })

  test('lets the laptop’s tags fail on every member, old or new, and gives its successor what it had', async () => {
    older = await push(nas, 'team/app:latest')
    newer = await push(laptop, 'team/app:latest')
    await push(laptop, 'team/own:1')
    await copy(await at(pi, 'team/app:latest'), `dir:${lab.path('pulled')}`)
    await publish(lab, laptop, 'notes.txt', 'only the laptop published this')
    await findsNamed(pi, 'notes.txt')
    await says(pi, 'get', 'notes.txt', '--to', lab.path('got'))

    expect(await refuses(nas, 'member', 'replace', 'laptop')).toMatch(/deny service:connect web.*role=dev.*--yes/s)
    const { stdout: token, stderr } = await nas.run('member', 'replace', 'laptop', '--yes')
    expect(stderr).toMatch(/image team\/app:latest.*image team\/own:1.*file notes.txt.*agent member adopt/s)
    expect(await digestOn(nas, 'team/app:latest')).toBeNull()
    expect(await (await manifestOn(nas, 'team/app:latest')).text()).toContain('agent member adopt')
    await expect.poll(() => digestOn(pi, 'team/app:latest')).toBeNull()
    await laptop.end()

    laptop = await start('thinkpad')
    expect(await joinWith(laptop, token)).toMatchObject({ member: { name: 'laptop', labels: { role: 'dev' } } })
    expect([await mayUse('laptop', 'web'), await mayUse('laptop', 'api:read')]).toEqual([false, true])
    await expect.poll(async () => (await laptop.json<{ may: string[] }>('network', 'show')).may).toEqual(['issue'])
    nas = await lab.restart(nas)
    await allSee([nas, pi, laptop], ['nas', 'pi', 'laptop'])
    for (const agent of [nas, pi, laptop]) expect(await digestOn(agent, 'team/app:latest')).toBeNull()
    // The older image is kept, in case the newer one was a thief's.
    expect(await digestOn(nas, `team/app:${older}`)).toBe(older)
  })

  test('adopts them afterwards from a cache, but only with a yes', async () => {
    const [, old = ''] =
      /agent member adopt (\w+)/.exec(await refuses(nas, 'image', 'show', 'home/team/app:latest')) ?? []
    expect(await refuses(nas, 'member', 'adopt', old)).toMatch(/notes.txt.*--yes/s)
    // Nobody has ever pulled the layers of the other image.
    expect(await refuses(nas, 'member', 'adopt', old, '--yes')).toMatch(
      /could not be adopted:\s+team\/own:1: [^\n]*\n[^\n]*$/,
    )
    await lab.end(pi)
    await expect.poll(() => digestOn(laptop, 'team/app:latest')).toBe(newer)
    await copy(await at(laptop, 'team/app:latest'), `dir:${lab.path('adopted')}`)
    await findsNamed(laptop, 'notes.txt')
    await says(laptop, 'get', 'notes.txt', '--to', lab.path('files'))
    expect(readFileSync(lab.path('files/notes.txt'), 'utf8')).toBe('only the laptop published this')
    pi = await lab.restart(pi)
  })

  test('adopts from the machine itself before revoking it, and passes on its denials with its name', async () => {
    const digest = await push(laptop, 'team/own:1')
    mkdirSync(lab.path('photos'))
    writeFileSync(lab.path('photos/beach.txt'), 'sand')
    await says(laptop, 'publish', lab.path('photos'))
    await findsNamed(nas, 'photos')
    await says(nas, 'member', 'revoke', 'laptop', '--adopt')
    await laptop.end()
    await expect
      .poll(() => says(pi, 'image', 'show', 'home/team/own:1').catch(() => ''))
      .toMatch(new RegExp(`${digest}.*nas`, 's'))
    await copy(await at(pi, 'team/own:1'), `dir:${lab.path('kept')}`)
    await findsNamed(pi, 'photos')
    await says(pi, 'get', 'nas/photos', '--to', lab.path('album'))
    expect(readFileSync(lab.path('album/photos/beach.txt'), 'utf8')).toBe('sand')

    laptop = await start('third', '--join-file', lab.file('token', await invite(nas, '--name', 'laptop')))
    await allSee([nas], ['nas', 'pi', 'laptop'])
    expect([await mayUse('laptop', 'web'), await mayUse('laptop', 'api:read')]).toEqual([false, false])
  })

  test('moves no tag back when a machine leaves, and its leftover token does not bring it back', async () => {
    await push(laptop, 'team/app:latest')
    await says(laptop, 'network', 'leave', 'home', '--yes')
    await expect.poll(async () => (await membersOf(nas)).find(({ name }) => name === 'laptop')?.state).toBe('left')
    for (const agent of [nas, pi]) await expect.poll(() => digestOn(agent, 'team/app:latest')).toBeNull()
    await push(pi, 'team/app:latest')
    laptop = await lab.restart(laptop)
    // It would be refused if the file's network were still awaited as the default.
    await says(laptop, 'network', 'create', 'own')
    expect(await says(laptop, 'network', 'ls')).not.toContain('home')
  })
})
