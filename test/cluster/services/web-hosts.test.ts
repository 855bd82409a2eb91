/** `web_hosts` lets a site's pages use services by their names, from the next reload on. */
import { writeFileSync } from 'node:fs'
import { expect, test } from 'vitest'
import { freePort, RealAgent, run } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { Applications } from '../applications.ts'
import { Lab, says } from '../members.ts'

test('a page of a site in web_hosts may post to a service, through either proxy', needs('curl'), async () => {
  await using lab = await Lab.open()
  using apps = new Applications()
  const [proxy, config] = [`127.0.0.1:${await freePort()}`, lab.file('agent.toml', '')]
  await using agent = await RealAgent.start({
    name: 'a',
    loopback: { proxy },
    flags: ['--no-open', '--config', config],
  })
  await says(agent, 'network', 'create', 'home')
  const port = await apps.http('hello')
  await says(agent, 'service', 'add', 'web', String(port))
  const statusesFor = (site: string) =>
    Promise.all(
      ['http', 'socks5h'].map(async (scheme) => {
        const how = ['-so', '/dev/null', '-w', '%{http_code}', '--noproxy', '', '-x', `${scheme}://${proxy}`]
        const form = ['-H', `Origin: https://${site}`, '-d', '', `http://web.home.internal:${port}/`]
        return (await run('curl', [...how, ...form], {})).stdout
      }),
    )
  await expect.poll(() => statusesFor('login.example.org')).toEqual(['403', '403'])
  expect(agent.logged('web_request.refused')).toContainEqual(
    expect.objectContaining({ reason: expect.stringContaining('add "login.example.org" to web_hosts') }),
  )

  writeFileSync(config, 'web_hosts = ["login.example.org"]\n')
  await says(agent, 'config', 'reload')
  expect(await statusesFor('login.example.org')).toEqual(['200', '200'])
  expect(await statusesFor('evil.example')).toEqual(['403', '403'])
})
