/** Three machines on the default policy, managed without a policy file. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { run } from '../agent/cli/capture.ts'
import { freePort, type RealAgent } from '../agents.ts'
import { Applications } from './applications.ts'
import { allSee, Lab, SOON_MS_MAX } from './members.ts'

describe('a household', () => {
  let lab: Lab
  let nas: RealAgent
  let laptop: RealAgent
  let pi: RealAgent
  let token = ''
  const apps = new Applications()
  /** Where laptop and pi forward the service web. */
  const ports: number[] = []

  beforeAll(async () => {
    lab = await Lab.open()
    ports.push(await freePort(), await freePort())
    const flags = (nth: number) => ['--no-open', '--forwards', `web.home=127.0.0.1:${ports[nth]}`]
    ;[nas, laptop, pi] = await Promise.all([
      lab.start({ name: 'nas', flags: ['--no-open'] }),
      lab.start({ name: 'laptop', flags: flags(0) }),
      lab.start({ name: 'pi', flags: flags(1) }),
    ])
  })
  afterAll(async () => {
    apps[Symbol.dispose]()
    await lab?.[Symbol.asyncDispose]()
  })

  /** Whether laptop and pi get an answer from web. */
  async function reach(...expected: boolean[]): Promise<void> {
    const answers = (port: number) =>
      fetch(`http://127.0.0.1:${port}/`).then(
        async (reply) => (await reply.text()) === 'hello',
        () => false,
      )
    await soon(() => Promise.all(ports.map(answers))).toEqual(expected)
  }

  test('is set up with one command on each machine', async () => {
    await type(nas, 'network create home')
    token = (await type(nas, 'invite --uses 2')).split('\n')[0] ?? ''
    for (const agent of [laptop, pi]) await type(agent, `join ${token}`)
    await allSee([nas, laptop, pi], ['nas', 'laptop', 'pi'])
    await type(nas, `service add web ${await apps.http('hello')}`)
    await reach(true, true)
  })

  test('denies a service to one member, or to all but one, and undoes that step by step', async () => {
    const first = await type(nas, 'policy show')
    expect(await type(nas, 'deny laptop web')).toMatch(/^laptop loses service:connect web\n.*agent policy undo\n$/)
    await reach(false, true)
    const shown = await type(nas, 'policy show')
    expect(shown).toContain('# laptop\nto = "*"\ndeny = ["service:connect web"]')
    expect(await type(nas, `policy set ${lab.file('same.toml', shown)}`)).toContain('No changes')
    expect(await type(nas, 'deny everyone web')).toContain('nas, pi lose service:connect web')
    expect(await type(nas, 'allow laptop web')).toContain('laptop gains service:connect web')
    await reach(true, false)
    expect(await type(nas, 'allow pi *')).toContain('A denial of service:connect web still applies')
    expect(await type(pi, 'allow pi web', 4)).toContain('may not set the policy')
    for (let nth = 0; nth < 4; nth++) await type(nas, 'policy undo')
    expect(await type(nas, 'policy show')).toBe(first)
    expect(await type(nas, 'policy undo', 5)).toContain('no change to undo')
    await reach(true, true)
  })

  test('points out typos, and who would be locked out', async () => {
    expect(await type(nas, 'deny lapto web', 5)).toContain('Did you mean laptop?')
    expect(await type(nas, 'deny laptop content:fech', 2)).toContain('did you mean "content:fetch"?')
    const asked = await run(['deny', 'laptop', 'wbe'], { socket: nas.socket, answers: ['n'] })
    expect(asked).toMatchObject({ status: 1, out: expect.stringContaining('Did you mean web?') })
    const typos = lab.file(
      'typos.toml',
      '[[grants]]\nfrom = "name:lapto"\nto = "*"\nallow = ["content:fetch", "api:read"]',
    )
    expect(await type(nas, `policy set ${typos}`)).toMatch(
      /laptop, nas, pi lose content:fetch.*Did you mean name:laptop\?.*api:read has no effect/s,
    )
    await type(nas, 'policy undo')
  })
})

/** Runs a command in this process, which is much faster, and returns all that it printed. */
async function type(agent: RealAgent, line: string, expected = 0): Promise<string> {
  const { status, out, err } = await run(line.split(' '), { socket: agent.socket })
  expect(status, `${line} on ${agent.name}: ${out}${err}`).toBe(expected)
  return out + err
}

function soon<T>(look: () => Promise<T>) {
  return expect.poll(look, { timeout: SOON_MS_MAX })
}
