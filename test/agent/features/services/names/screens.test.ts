/** What people see of names: those in use, and the lines for resolvers. */
import { describe, expect, it } from 'vitest'
import type { NamesApi } from '../../../../../agent/features/services/names/schemas.ts'
import { serve } from '../../../tools/api/fake-agent.ts'
import { fakeNames, namesApi } from '../../../tools/api/fake-names.ts'
import { run } from '../../../tools/cli/capture.ts'

async function ask(words: string[], names: NamesApi = fakeNames) {
  await using agent = await serve({ names })
  return await run(words, { socket: agent.socket })
}
const parts = {
  names: { list: () => fakeNames.list(), reverseZone: undefined },
  dns: { address: { host: '::1', port: 53 } },
}

describe('names', () => {
  it('line up, or there are none', async () => {
    expect((await ask(['names'])).out).toBe(
      `
NAME               ADDRESS     PORTS    CONNECTIONS
web.home.internal  127.77.3.4  80 8080            2
`.trimStart(),
    )
    const none: NamesApi = { ...fakeNames, list: () => ({ range: null, names: [] }) }
    expect((await ask(['names'], none)).out).toMatch(/^No program on this machine has looked up/)
    expect(JSON.parse((await ask(['names', '--json'])).out)).toMatchObject({ range: '127.77.0.0/16' })
  })
})

describe('dns-conf', () => {
  it('prints a file for one resolver, and both with where they go', async () => {
    expect((await ask(['dns-conf', 'systemd-resolved'])).out).toMatch(
      /default-route undernet-names no\n.* 127.0.0.1:7453\n.* ~home.internal ~77.127.in-addr.arpa\n/s,
    )
    expect((await ask(['dns-conf', 'dnsmasq'])).out).toBe(
      'server=/home.internal/127.0.0.1#7453\nserver=/77.127.in-addr.arpa/127.0.0.1#7453\nrebind-domain-ok=/home.internal/\n',
    )
    expect((await ask(['dns-conf', 'dnsmasq'])).err).toContain('cache-size=0')
    const both = (await ask(['dns-conf'])).out
    expect(both).toContain('# /etc/systemd/system/undernet-names.service; then:')
    expect(both).toContain('# /etc/dnsmasq.d/undernet.conf; then:')
  })

  it('says what is missing', async () => {
    expect(await ask(['dns-conf', 'bind'])).toMatchObject({
      status: 2,
      err: expect.stringContaining('systemd-resolved, dnsmasq'),
    })
    const off = namesApi({ ...parts, dns: undefined, routing: { networks: () => [] } })
    expect((await ask(['dns-conf'], off)).err).toMatch(/DNS server is off .*dns = "127.0.0.1:7453"/s)
    const alone = namesApi({ ...parts, routing: { networks: () => [] } })
    expect((await ask(['dns-conf'], alone)).err).toMatch(/not in any closed network.*agent join/s)
    const six = namesApi({ ...parts, routing: { networks: () => [{ name: 'home' }] as never } })
    expect((await ask(['dns-conf', 'systemd-resolved'], six)).out).toContain('dns undernet-names [::1]:53\n')
  })
})
