/** What `agent run` refuses to lose or to guess, on real agents with real Podmans. */
import { globSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { run } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { invite, joinWith, refuses, says } from '../members.ts'
import { instancesOf, openRunLab, type RunLab, whenInstances } from './run-lab.ts'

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

  test('an update that mounts a volume elsewhere needs a yes too', async () => {
    const notes = [...APP, '--name', 'notes', '--node', 'pi', '-v']
    await says(net.laptop, ...notes, 'notes:/data')
    expect(await refuses(net.laptop, ...notes, 'notes:/dta')).toContain('drops the mount notes:/data')
  })

  test('a machine with apps is neither replaced nor revoked in passing', async () => {
    expect(await refuses(net.laptop, 'member', 'replace', 'pi', '--yes')).toMatch(/the app notes.*agent move.*--force/s)
    expect(await refuses(net.laptop, 'member', 'revoke', 'pi')).toMatch(/the app notes.*--yes/s)
  })

  test('a restart that a drain refuses changes nothing', async () => {
    expect(await says(net.pi, 'drain')).toContain('Stopped notes.')
    expect(await refuses(net.pi, 'restart', 'notes')).toContain('agent drain --end')
    await says(net.pi, 'drain', '--end')
    await whenInstances(net.laptop, 'notes', ([one]) => one?.state === 'running')
  })

  test('an app that keeps crashing is a trouble also while it is up', async () => {
    const script = 'trap exit TERM; until rm /tmp/crash 2>/dev/null; do sleep 0.1; done; exit 3'
    await says(net.laptop, ...APP, '--name', 'shaky', '--', 'sh', '-c', script)
    for (const count of [1, 2]) {
      await net.laptop.run('exec', 'shaky', 'touch', '/tmp/crash')
      await whenInstances(net.laptop, 'shaky', ([one]) => one?.state === 'running' && one.restarts === count)
    }
    expect(await net.laptop.run('status')).toMatchObject({ stdout: expect.stringContaining('restarted 2 times') })
    await says(net.laptop, 'rm', 'shaky')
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

  test('no member lists an app as running that the root key’s machine has lost with all its databases', async () => {
    const club = ['--network', 'club']
    await says(net.pi, 'network', 'create', 'club', '--as', 'pi')
    await joinWith(net.nas, await invite(net.pi, ...club, '--name', 'nas'))
    await pushBusybox(net.pi, 'club/team/app:1')
    await says(net.pi, ...APP, '--name', 'lost', '--node', 'pi', ...club)
    await whenInstances(net.nas, 'lost', ([one]) => one?.state === 'running')
    await net.lab.end(net.pi)
    for (const name of globSync(['state.*', 'networks/*.{db,spare}*'], { cwd: net.pi.state }))
      rmSync(join(net.pi.state, name))
    net.pi = await net.lab.restart(net.pi, { bootstrap: [await net.nas.address()] })
    await whenInstances(net.nas, 'lost', (all) => all.length === 0)
  })
})
