/** A web app from one command to the browser, on two machines in boxes. */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { run } from '../../agent/tools/cli/capture.ts'
import { Bundle } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { type Box, Boxes } from '../boxes.ts'

const URL = 'http://web.home.internal/'
const PAGE = 'the family wiki'

describe('a web app', needs('namespaces', 'python3', 'curl', 'chromium'), () => {
  const stack = new AsyncDisposableStack()
  let nas: Box
  let laptop: Box
  let stopNas: () => Promise<void>

  beforeAll(async () => {
    const bundle = stack.use(await Bundle.build())
    const boxes = stack.use(await Boxes.start(['nas', 'laptop']))
    nas = boxes.get('nas')
    laptop = boxes.get('laptop')
    const start = async (box: Box) => {
      box.useBundle(bundle)
      await box.type('rm -f /etc/resolv.conf; echo nameserver 127.0.0.2 > /etc/resolv.conf')
      return await box.goOn('agent start --no-open --dns 127.0.0.1:53', /agent\.started/)
    }
    nas.file('/root/www/index.html', PAGE)
    const application = nas.goOn('python3 -u -m http.server 8080 --bind 127.0.0.1 --directory www', /Serving/)
    ;[stopNas] = await Promise.all([start(nas), start(laptop), application])
    await agent(nas, 'network create home')
    await laptop.type('agent join', (await nas.type('agent invite')).stdout)
  })
  afterAll(() => stack.disposeAsync())

  it('is added with one command, which prints its URL', async () => {
    await expect.poll(() => agent(nas, 'service add web 8080')).toContain(`${URL}\n  Available to every member`)
    await expect.poll(() => agent(laptop, 'service list')).toMatch(/web.home.internal +http +1 of 1/)
  })

  it('opens through a forward where names are not set up', async () => {
    laptop.file('/root/xdg-open', '#!/bin/sh\ncurl -so opened "$1"\n')
    // Root starts no browser.
    const asUser = 'setpriv --reuid=65534 --inh-caps=+dac_override --ambient-caps=+dac_override'
    await laptop.goOn(
      `chmod +x xdg-open; PATH=/root:$PATH DISPLAY=:0 ${asUser} agent open web`,
      /http:\/\/web.home.localhost:8080\//,
    )
    await expect.poll(async () => (await laptop.type('cat opened')).stdout).toBe(PAGE)
  })

  it('opens at port 80 once names are set up, also on its own machine', async () => {
    for (const box of [nas, laptop]) {
      box.file('/etc/resolv.conf', 'nameserver 127.0.0.1\n')
      expect((await box.type('agent open web')).stdout).toBe(`${URL}\n`)
      expect((await box.type(`curl -s ${URL} web.home.internal:8080`)).stdout).toBe(PAGE + PAGE)
    }
    expect((await laptop.type(`chromium --headless --no-sandbox --dump-dom ${URL}`)).stdout).toContain(PAGE)
  })

  it('is not opened by name where that leads to another server on port 80', async () => {
    const stop = await nas.goOn('python3 -u -m http.server 80 --bind 127.0.0.1', /Serving/)
    expect(await agent(nas, 'status')).toContain(`${URL} leads to another program`)
    await nas.goOn('agent open web', /http:\/\/web.home.localhost:/)
    await stop()
  })

  it('is reported while its application is down, and is recognised when it starts', async () => {
    expect(await agent(nas, 'service add late localhost:8081')).toMatch(
      /nothing is listening on 127.0.0.1:8081.*'\[::1]:8081'/s,
    )
    await expect.poll(() => agent(nas, 'status --json')).toContain('service.unhealthy')
    await nas.goOn('python3 -u -m http.server 8081 --bind 127.0.0.1', /Serving/)
    await expect.poll(() => agent(laptop, 'service list')).toMatch(/late.home.internal +http +1 of 1/)
    expect(await agent(nas, 'status --json')).not.toContain('service.unhealthy')
  })

  it('that nobody may use says so, with a command that allows it', async () => {
    await nas.type('agent policy set - --yes', '[[grants]]\nfrom = "*"\nto = "*"\nallow = ["content:fetch"]\n')
    const [, offering = ''] = /`agent (.*?)`/.exec(await agent(nas, 'service add web 8080')) ?? []
    await agent(nas, offering)
    const added = await agent(nas, 'service add web 8080')
    const [, command = ''] = /No other member is allowed.*`agent (.*?)`/s.exec(added) ?? []
    expect(command).toContain('allow laptop web')
    await expect.poll(() => agent(laptop, 'trace web')).toContain('no grant')
    for (const line of ['forward web 8000', 'open web']) expect(await agent(laptop, line)).toContain(command)
    expect((await laptop.type(`curl -s ${URL}`)).stdout).toContain('not allowed to use this service')
    await agent(nas, command)
    await expect.poll(async () => (await laptop.type(`curl -s ${URL}`)).stdout).toBe(PAGE)
  })

  it('is listed as offline when its machine is gone', async () => {
    await stopNas()
    await expect.poll(() => agent(laptop, 'service list')).toMatch(/web.home.internal on nas: offline, last seen/)
    expect(await agent(laptop, 'open web')).toContain('web runs on nas, which is offline')
  })
})

/** Everything that a command prints. It runs in this process, which is much faster. */
async function agent(box: Box, line: string): Promise<string> {
  const { out, err } = await run(line.split(' '), { socket: box.path('/root/.local/state/undernet/agent.sock') })
  return out + err
}
