/** A delegate replaces a revoked machine and sets the policy, and then loses its rights. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { InviteResult } from '../../../agent/features/network-admin/schemas.ts'
import { run } from '../../agent/tools/cli/capture.ts'
import type { RealAgent } from '../../support/agents.ts'
import { Lab, SOON_MS_MAX } from '../members.ts'

let lab: Lab
let nas: RealAgent
let laptop: RealAgent

beforeAll(async () => {
  lab = await Lab.open()
  ;[nas, laptop] = await Promise.all([lab.start({ name: 'nas' }), lab.start({ name: 'laptop' })])
  await type(nas, 'network create home')
  await type(laptop, `join ${(await invite(nas, 'laptop')).token}`)
  await type(nas, 'network delegate home laptop --may issue,policy')
})
afterAll(() => lab?.[Symbol.asyncDispose]())

test('a delegate’s replacement gets the grants for a name from the root key only once confirmed', async () => {
  await soon(() => type(laptop, 'network show')).toMatch(/Rights +issue, policy/)
  const [old, pi] = await Promise.all([lab.start({ name: 'old' }), lab.start({ name: 'pi' })])
  await type(old, `join ${(await invite(nas, 'pi')).token}`)
  await type(nas, 'allow name:pi api:read --yes')
  await type(nas, 'member revoke pi')
  await soon(() => type(laptop, 'member ls')).not.toMatch(/^pi /m)
  await type(pi, `join ${(await invite(laptop, 'pi')).token}`)
  const { peerId } = await pi.status()
  const explain = `policy explain ${peerId} nas api:read`
  await soon(() => type(nas, 'member ls')).toMatch(/pi \(contested\) +online/)
  await type(nas, explain, 4)
  expect(await type(nas, 'status')).toContain(`agent member confirm ${peerId} pi`)

  const { invitation } = await invite(nas, 'pi')
  expect(await type(nas, explain, 4)).toMatch(/name:pi does not count.*agent status/s)
  expect(await type(nas, 'member ls')).toContain('pi (contested)')
  await type(nas, `invite rm ${invitation.id}`)
  const confirm = `member confirm ${peerId} pi --network home`
  expect((await nas.run('allow', 'pi', 'api:admin', '--yes')).stderr).toContain(confirm)
  await type(nas, confirm)
  expect(await type(nas, 'member ls')).not.toContain('contested')
  await soon(() => type(nas, explain)).toContain('name:pi')
  await type(pi, '--on nas status')
})

test('the end of its policy is previewed, with commands that keep it', async () => {
  await type(laptop, 'deny everyone printer --yes')
  await type(laptop, 'allow pi api:admin --yes')
  await soon(() => type(nas, 'policy show')).toContain('"api:admin"')
  const declined = async (line: string) => (await run(line.split(' '), { socket: nas.socket, answers: ['n'] })).out
  const revoke = 'member revoke laptop --keep pi'
  expect(await declined('network delegate home laptop --end-policy')).toMatch(/laptop, nas, pi gain .*policy set/s)
  expect(await declined('member revoke laptop')).toContain('  nas gains service:connect printer')
  expect(await declined('member revoke pi')).not.toContain('policy')
  const preview = await declined(revoke)
  expect(preview).toMatch(/pi loses api:admin\n {2}nas, pi gain service:connect printer/)

  const [, show = '', set = ''] = /agent (.*) > policy.toml\n +agent (.*)/.exec(preview) ?? []
  await type(nas, set.replace('policy.toml', lab.file('policy.toml', await type(nas, show))))
  expect(await type(nas, revoke)).not.toContain('policy')
  await type(nas, 'policy explain pi nas service:connect printer', 4)
})

async function invite(agent: RealAgent, name: string): Promise<InviteResult> {
  return JSON.parse(await type(agent, `invite --name ${name} --json`))
}

async function type(agent: RealAgent, line: string, expected = 0): Promise<string> {
  const { status, out, err } = await run(line.split(' '), { socket: agent.socket })
  expect(status, `${line} on ${agent.name}: ${out}${err}`).toBe(expected)
  return out
}

function soon<T>(look: () => Promise<T>) {
  return expect.poll(look, { timeout: SOON_MS_MAX })
}
