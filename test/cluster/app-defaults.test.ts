/** What `agent run` refuses to lose or to guess, on real agents with real Podmans. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { run } from '../agents.ts'
import { needs } from '../needs.ts'
import { pushBusybox } from '../podman.ts'
import { refuses, says } from './members.ts'
import { instancesOf, openRunLab, type RunLab } from './run-lab.ts'

const APP = ['run', '--image', 'team/app:1']

describe('the defaults of apps', needs('rootless podman'), () => {
  let net: RunLab
  beforeAll(async () => {
    net = await openRunLab()
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('an update names what it would drop, and needs a yes', async () => {
    const web = [...APP, '--name', 'web', '--offer', '8080', '-e', 'A=1']
    const auth = () => says(net.laptop, 'exec', 'web', '--', 'sh', '-c', 'echo "$AUTH:$(id -u)"')
    await says(net.laptop, ...web, '-e', 'AUTH=required', '-u', '1234', '--offer', 'dns=53/udp', '--disk', '1G')
    // From a machine that has never seen the app.
    const refusal = await refuses(net.pi, ...web, '-e', 'B=2')
    for (const dropped of ['the variable AUTH', '--user', 'the offered port 53/udp', '--disk', '--yes'])
      expect(refusal.replace(/\s+/g, ' ')).toContain(dropped)
    expect(refusal).not.toMatch(/variable A\b|8080|required/)
    expect((await net.pi.run(...web, '--dry-run')).stderr).toContain('Note: this update of web drops')
    const line = [...net.lab.command, ...web, '--socket', net.laptop.socket].join(' ')
    const typed = (answer: string) => run('sh', ['-c', `echo ${answer} | script -qec "$0" /dev/null`, line])
    expect((await typed('n')).stdout).toMatch(/This update of web drops.*Continue\?.*nothing was changed/s)
    expect(await auth()).toBe('required:1234')
    expect((await typed('y')).code).toBe(0)
    expect(await auth()).toBe(':0')
    await says(net.laptop, ...APP, '--name', 'web', '--offer', '8080', '--yes')
  })

  test('a mistyped image of the network does not mean a stranger’s on Docker Hub', async () => {
    expect(await refuses(net.laptop, 'run', '--image', 'team/ap:1')).toMatch(/Did you mean team\/app\?.*docker\.io/s)
  })

  test('an app does not start on an empty volume while the machine with its data is off', async () => {
    await pushBusybox(net.laptop, 'home/team/db:1', { config: { Volumes: { '/var/db': {} } } })
    const store = [...APP, '--name', 'store', '-v', 'store:/store']
    const db = ['run', '--image', 'team/db:1', '--name', 'db']
    for (const app of [store, db]) await says(net.laptop, ...app, '--node', 'nas')
    await says(net.laptop, 'rm', 'store', 'db')
    await net.lab.end(net.nas)
    net.pi = await net.lab.restart(net.pi)
    await expect.poll(() => refuses(net.pi, ...store)).toMatch(/volume store on nas.*offline.*--node/s)
    expect(await refuses(net.pi, ...db)).toMatch(/volume db-var-db-\w+ on nas/)
    expect(await instancesOf(net.pi, 'store')).toEqual([])
    await says(net.pi, ...APP, '--name', 'new', '-v', 'new:/data')

    net.nas = await net.lab.restart(net.nas)
    await expect
      .poll(async () => (await net.pi.run(...db)).stderr)
      .toContain('on nas: it has the data that db left there')
    await says(net.nas, 'volume', 'rm', 'store', '--yes')
    await expect.poll(async () => (await net.pi.run(...store, '--dry-run')).code).toBe(0)
  })
})
