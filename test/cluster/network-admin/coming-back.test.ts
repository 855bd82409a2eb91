/** A node that comes back, after a restart or from a backup, does not act on what it knew before. */
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { freePort, type RealAgent } from '../../support/agents.ts'
import { invite, joinWith, Lab, refuses, says } from '../members.ts'

let lab: Lab
let nas: RealAgent
let pi: RealAgent

beforeAll(async () => {
  lab = await Lab.open()
  ;[nas, pi] = await Promise.all([lab.start({ name: 'nas' }), lab.start({ name: 'pi' })])
  await says(nas, 'network', 'create', 'home')
  await joinWith(pi, await invite(nas))
})
afterAll(() => lab?.[Symbol.asyncDispose]())

test('its first clients get the tags and services that appeared while it was down', async () => {
  await lab.end(pi)
  await using app = createServer((_request, response) => response.end('hello'))
  await once(app.listen(0, '127.0.0.1'), 'listening')
  await says(nas, 'service', 'add', 'web', String((app.address() as AddressInfo).port))
  const mediaType = 'application/vnd.oci.image.index.v1+json'
  const body = JSON.stringify({ schemaVersion: 2, mediaType, manifests: [] })
  const tagAt = async (agent: RealAgent) => `${(await agent.status()).http}/v2/home/app/manifests/1`
  await fetch(await tagAt(nas), { method: 'PUT', headers: { 'content-type': mediaType }, body })
  const forward = `127.0.0.1:${await freePort()}`
  pi = await lab.restart(pi, { flags: ['--forwards', `web.home=${forward}`] })
  const texts = [await tagAt(pi), `http://${forward}`].map(async (url) => await (await fetch(url)).text())
  expect(await Promise.all(texts)).toEqual([body, 'hello'])
})

test('it changes a backup’s policy only once the user has confirmed it, whomever it has met', async () => {
  const backup = [lab.path('node.age'), '--passphrase-file', lab.file('passphrase', 'correct-horse-battery\n')]
  const change = ['deny', 'everyone', 'content:sign', '--yes']
  await says(nas, 'allow', 'pi', 'api:admin', '--yes')
  await says(nas, 'backup', ...backup)
  await says(nas, 'policy', 'undo', '--yes')
  await says(nas, 'deny', 'pi', 'payroll', '--yes')
  await expect.poll(() => says(pi, 'policy', 'show')).toContain('payroll')

  await lab.end(nas)
  expect(await lab.run(nas, 'restore', ...backup, '--replace')).toMatchObject({ code: 0 })
  nas = await lab.restart(nas)
  await expect.poll(() => says(nas, 'policy', 'show')).toContain('payroll')
  const warnings = async () => (await nas.status()).warnings.map(({ code }) => code)
  expect(await warnings()).not.toContain('policy.changes-lost')
  expect(await warnings()).toContain('network.restored')
  for (const words of [change, ['member', 'rename', 'pi', 'ops'], ['network', 'delegate', 'home', 'pi']])
    expect(await refuses(nas, ...words)).toContain('agent policy accept --network home')
  for (const words of [
    ['revoke', 'pi', '--yes'],
    ['label', 'pi', 'role=db'],
  ])
    expect(await refuses(nas, 'member', ...words)).toContain('Give the peer id')
  await says(nas, 'policy', 'accept', '--network', 'home')
  expect(await warnings()).not.toContain('network.restored')
  await says(nas, ...change)
})
