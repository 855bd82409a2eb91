/** A member may offer a service, but the policy does not let clients connect to it there. It must not disturb the instances that they may use. */
import { type AddressInfo, createServer } from 'node:net'
import { expect, it } from 'vitest'
import { invite, joinWith, Lab, says } from '../members.ts'

const POLICY = `
[[grants]]
from = "*"
to = "label:role=api"
allow = ["service:connect api"]

[[grants]]
from = "*"
to = "*"
allow = ["service:offer *"]
`

it('is left out of discovery until it gets the label', async () => {
  await using lab = await Lab.open()
  await using app = createServer((socket) => socket.destroy()).listen(0, '127.0.0.1')
  const web = await lab.start({ name: 'web' })
  await says(web, 'network', 'create', 'home', '--strict')
  await says(web, 'policy', 'set', lab.file('policy.toml', POLICY), '--yes')
  const { http } = await web.status()
  for (const [name, ...labels] of [['good', '--label', 'role=api'], ['other']] as const) {
    const member = await lab.start({ name, bootstrap: [await web.address()] })
    await joinWith(member, await invite(web, ...labels))
    await says(member, 'service', 'add', 'api', String((app.address() as AddressInfo).port), '--proto', 'tcp')
  }
  const discovered = async () => ((await (await fetch(`${http}/v1/http_sd`)).json()) as unknown[]).length
  await expect.poll(() => says(web, 'service', 'show', 'api')).toMatch(/good[\s\S]*other|other[\s\S]*good/)
  expect(await discovered()).toBe(1)
  await says(web, 'member', 'label', 'other', 'role=api')
  await expect.poll(discovered).toBe(2)
})
