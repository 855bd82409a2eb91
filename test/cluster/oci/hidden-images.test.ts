/** A member that may not push to a repository keeps nobody from pulling there, or from pushing. */
import { randomBytes } from 'node:crypto'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { type RealAgent, SOURCES } from '../../support/agents.ts'
import { copy, imageAt, skopeo, writeImage } from '../../support/images.ts'
import { needs } from '../../support/needs.ts'
import { allSee, invite, joinWith, Lab, says } from '../members.ts'

const CLAIMS_ALL = `--import=${new URL('./claims-every-blob.ts', import.meta.url).href}`

describe('a member that may push only elsewhere', needs('skopeo'), () => {
  let lab: Lab
  let [owner, eve] = [] as unknown as [RealAgent, RealAgent]
  const at = async (agent: RealAgent, name: string) => imageAt((await agent.status()).http ?? '', `home/${name}`)
  const imageOf = (name: string, ...layers: Buffer[]) =>
    writeImage(lab.path(name), { layers: [...layers, randomBytes(99)] })

  async function member(name: string, options = {}): Promise<RealAgent> {
    const agent = await lab.start({ name, flags: ['--no-open'], bootstrap: [await owner.address()], ...options })
    await joinWith(agent, await invite(owner, '--name', name))
    return agent
  }

  beforeAll(async () => {
    lab = await Lab.open()
    owner = await lab.start({ name: 'owner', flags: ['--no-open'] })
    await says(owner, 'network', 'create', 'home', '--as', 'owner')
    const grants = [
      { from: '*', to: '*', allow: ['image:pull *', 'image:push scratch/*'] },
      ...['owner', 'laptop'].map((name) => ({ from: `name:${name}`, to: '*', allow: ['image:push *'] })),
    ]
    await says(owner, 'policy', 'set', lab.file('policy.json', JSON.stringify({ grants })), '--yes')
    eve = await member('eve', { entry: SOURCES, env: { NODE_OPTIONS: CLAIMS_ALL } })
  })
  afterAll(() => lab?.[Symbol.asyncDispose]())

  test('does not hide an earlier version by copying it, nor add her own image', async () => {
    const [first, second, hers] = [imageOf('first'), imageOf('second'), imageOf('hers')]
    for (const { directory } of [first, second]) await copy(`oci:${directory}`, await at(owner, 'app:latest'))
    await expect.poll(() => says(eve, 'image', 'ls')).toContain('app:latest')
    await copy(`oci:${first.directory}`, await at(eve, 'scratch/copy:1'))
    await copy(`oci:${hers.directory}`, await at(eve, 'scratch/hers:1'))
    const fresh = await member('fresh')
    for (const name of ['app:latest', 'scratch/copy', 'scratch/hers'])
      await expect.poll(() => says(fresh, 'image', 'ls')).toContain(name)

    await copy(await at(fresh, `app@${first.digest}`), `dir:${lab.path('pulled')}`)
    await copy(await at(fresh, 'scratch/hers:1'), `dir:${lab.path('pulled')}`)
    expect((await fetch(`${(await fresh.status()).http}/v2/home/app/manifests/${hers.digest}`)).status).toBe(404)
  })

  test('fails only one attempt to push by claiming a layer whose holder is offline', async () => {
    const base = randomBytes(5_000)
    const laptop = await member('laptop')
    await allSee([owner, laptop], ['owner', 'eve', 'fresh', 'laptop'])
    await copy(`oci:${imageOf('old', base).directory}`, await at(laptop, 'web:1'))
    await expect
      .poll(async () => (await skopeo('inspect', '--raw', '--tls-verify=false', await at(owner, 'web:1'))).code)
      .toBe(0)
    await laptop.end()
    const push = ['copy', '--dest-tls-verify=false', `oci:${imageOf('new', base).directory}`, await at(owner, 'web:2')]
    await skopeo(...push)
    expect(await skopeo(...push)).toMatchObject({ code: 0 })
  })
})
