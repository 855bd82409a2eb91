/** What a report must not have in it is not in it, wherever it stood; and what helps still is. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { logText } from '../../../../agent/features/doctor/commands/bugreport.ts'
import { configuredNames, type Named, Redaction } from '../../../../agent/features/doctor/commands/redaction.ts'
import { loadConfig } from '../../../../agent/features.ts'

const PEER = '12D3KooWEZXjE41uU4EL2gpkAQeDXYok6wghN7wwNVPF5bwkaNfS'
const OTHER = '12D3KooWJbJFaZ1dwpuu9tQY3ELCKCpWMJc1dSRVbcMwhiLiFq7q'
const names: Named[] = [
  { kind: 'node', name: 'pear' },
  { kind: 'node', name: 'pear-tree' },
  { kind: 'network', name: 'home' },
  { kind: 'node', name: 'a' },
]
const plain = () => new Redaction({ names, withNames: false, home: '/home/ann' })

const SECRETS = [
  'https://ann:hunter22@registry.example.org/v2',
  'https://ann:p@hunter22@registry.example.org/v2',
  'https://cache.example.org/hunter22/nix',
  'url=s3://x?token=hunter22&y=1',
  'GET http://web.home.internal/?session=hunter22 200',
  '/v2/app/manifests/v1?hunter22',
  '{"password":"hunter22"}',
  "passphrase: 'hunter22'",
  'API_KEY=hunter22',
  'check http:/hunter22',
  "the configured service web=80?proto=http&check=http%3A/a'hunter22 is not offered",
  'services has the check "/hunter22"; use tcp',
  'upstreams accepts only ?network=NAME, not "hunter22"',
  '{"why":"the container has no program \\"mysql -phunter22\\""}',
  'Authorization: Basic aHVudGVyMjI=hunter22',
  '"authorization":"Bearer hunter22hunter22"',
  'curl -H "Cookie: session=hunter22"',
  '-----BEGIN PRIVATE KEY-----\nhunter22\n-----END PRIVATE KEY-----',
  '-----BEGIN AGE ENCRYPTED FILE-----\nhunter22 cut off',
  'AGE-SECRET-KEY-1HUNTER22',
  'un1hunter22hunter22hunter22hunter22',
  'UN1HUNTER22-HUNTER22-HUNTER22-HUNTER22',
  '{\\"token\\":\\"hunter22\\"}',
]

describe('redaction', () => {
  it('leaves no secret, in text and in JSON', () => {
    for (const secret of SECRETS) {
      expect(plain().text(`before ${secret} after`), secret).not.toMatch(/hunter22/i)
      expect(JSON.stringify(plain().json({ message: secret, list: [secret] })), secret).not.toMatch(/hunter22/i)
    }
    expect(plain().json({ password: 'x', apiKey: 'y', invitationToken: 'z', name: 'ok' })).toEqual({
      password: '[secret]',
      apiKey: '[secret]',
      invitationToken: '[secret]',
      name: 'ok',
    })
  })

  it('replaces the hosts of the configuration everywhere, except public ones', () => {
    const entries = [
      { key: 'upstreams', value: ['https://Hunter22.cache.example/', 'https://cache.nixos.org'] },
      { key: 'bootstrap', value: ['/dns4/gate.acme.example/tcp/4001'] },
    ]
    const redaction = new Redaction({ names: configuredNames({ entries }), withNames: false })
    expect(redaction.json(entries)).toEqual([
      { key: 'upstreams', value: ['https://host-1', 'https://cache.nixos.org'] },
      { key: 'bootstrap', value: ['/dns4/host-3/tcp/4001'] },
    ])
    expect(redaction.text('hunter22.cache.example is unreachable')).toBe('host-1 is unreachable')
  })

  it('hides the hosts of services, labels and other settings that can name a company', () => {
    const entries = [
      { key: 'services', value: ['pay=pay.acme.example:8080'] },
      ...['web_hosts', 'trusted_keys', 'private_paths', 'signed_images'].map((key) => ({ key, value: ['acme'] })),
    ]
    const said = { entries, offer: { host: 'db.acme.example', labels: { acme: 'acme' } } }
    const redaction = new Redaction({ names: configuredNames(said), withNames: false })
    expect(JSON.stringify(redaction.json(said))).not.toContain('acme')
  })

  it('hides every name in the configuration, without an agent that lists them', () => {
    const env = {
      UNDERNET_NAME: 'acme1',
      UNDERNET_SERVICES: 'acme2=[acme10.example]:8080?network=acme3',
      UNDERNET_FORWARDS: 'acme4.acme5.acme6.internal=8000?host=acme7.example',
      UNDERNET_UPSTREAMS: 'https://acme8-münchen.example?network=acme9',
    }
    const { entries } = loadConfig({ env })
    const redaction = new Redaction({ names: configuredNames({ entries }), withNames: false })
    expect(JSON.stringify(entries).match(/acme\d+/g)).toHaveLength(10)
    expect(JSON.stringify(redaction.json(entries))).not.toContain('acme')
    expect(redaction.text('acme2 in acme3, acme9')).not.toContain('acme')
  })

  it('hides short names in forwards too', () => {
    const entries = [{ key: 'forwards', value: ['db.hq=8000'] }]
    const redaction = new Redaction({ names: configuredNames({ entries }), withNames: false })
    expect(redaction.json(entries)).toEqual([{ key: 'forwards', value: ['service-1.service-2=8000'] }])
  })

  it('refuses more names than any network has, so that the report is made without the agent’s', () => {
    const names = Array.from({ length: 20_000 }, (_, nth): Named => ({ kind: 'host', name: nth + '_'.repeat(30) }))
    expect(() => new Redaction({ names, withNames: false })).toThrow('too many names')
  })

  it('leaves only the safe part of a field that may hold a token', () => {
    const entries = [
      { key: 'upstreams', value: ["https://cache.example.org/a'hunter22", 'https://cache.nixos.org'] },
      { key: 'registries', value: ['https://registry.example.org/"hunter22?prefix=a'] },
      { key: 'services', value: ['web=80?%63heck=http%3A/"hunter22'] },
    ]
    expect(plain().json({ offers: [{ check: 'http:/"hunter22' }, { check: 'tcp' }], entries })).toEqual({
      offers: [{ check: 'http:/[path]' }, { check: 'tcp' }],
      entries: [
        { key: 'upstreams', value: ['https://cache.example.org/[path]', 'https://cache.nixos.org'] },
        { key: 'registries', value: ['https://registry.example.org/[path]'] },
        { key: 'services', value: ['web=80?[query]'] },
      ],
    })
  })

  it('leaves no key, however it is written', async () => {
    await fc.assert(
      fc.property(fc.uint8Array({ minLength: 32, maxLength: 64 }), (bytes) => {
        const buffer = Buffer.from(bytes)
        const written = [buffer.toString('hex'), buffer.toString('base64'), buffer.toString('base64url')]
        return written.every((one) => {
          const shown = plain().text(`key ${one} end`)
          // What is left of it is too little to matter.
          return !shown.includes(one)
        })
      }),
    )
  })

  it('calls peers, content and hashes the same wherever they are, and different ones differently', () => {
    const redaction = plain()
    const line = redaction.text(
      `${PEER} dialled ${OTHER}; /p2p/${PEER} has bafkreigh2akiscaildcqabsyg3dfr6chu3fgpregiymsck7e7aqa4s52zy`,
    )
    expect(line).toBe('peer-1 dialled peer-2; /p2p/peer-1 has cid-1')
    expect(redaction.json({ peers: [{ peerId: OTHER }] })).toEqual({ peers: [{ peerId: 'peer-2' }] })
  })

  it('calls nodes, networks and services by what they are, within names too, and leaves other words alone', () => {
    const redaction = plain()
    expect(redaction.text('pear-tree and pear of home: web.pear.home.internal; a spear, homely; a pearl')).toBe(
      'node-2 and node-1 of network-1: web.node-1.network-1.internal; a spear, homely; a pearl',
    )
    expect(redaction.json({ name: 'a', list: ['home'], text: 'a day' })).toEqual({
      name: 'node-3',
      list: ['network-1'],
      text: 'a day',
    })
  })

  it('shortens addresses, and leaves loopback and times', () => {
    const redaction = plain()
    expect(redaction.text('/ip4/192.0.2.7/tcp/7477 10.1.2.3:80 127.0.0.1:7478 at 15:04:05, version 1.2.3')).toBe(
      '/ip4/192.0.x.x/tcp/7477 10.1.x.x:80 127.0.0.1:7478 at 15:04:05, version 1.2.3',
    )
    expect(redaction.text('/ip6/2001:db8:1:2::7/tcp/1 [fe80::1c2d:3e4f] ::1 2026-01-02T03:04:05.678Z')).toBe(
      '/ip6/2001:db8::x/tcp/1 [fe80::x] ::1 2026-01-02T03:04:05.678Z',
    )
  })

  it('keeps ids and names where that is wished, and still no secrets', () => {
    const redaction = new Redaction({ names, withNames: true })
    expect(redaction.text(`pear is ${PEER} at 192.0.2.7, password=hunter22`)).toBe(
      `pear is ${PEER} at 192.0.x.x, password=[secret]`,
    )
  })

  it('leaves metrics and paths as they are', () => {
    const kept = 'undernet_certificate_expiry_timestamp_seconds{network="lab"} 1\nlibp2p_kad_dht_routing_table_size 3'
    expect(plain().text(kept)).toBe(kept)
    expect(plain().text('/home/ann/.local/state/undernet/state.db')).toBe('~/.local/state/undernet/state.db')
  })

  it('takes time in proportion to the text, whatever others put into the log', () => {
    const pumped = [
      'a.',
      'a:',
      'a://',
      'a/',
      'a-',
      'a_',
      '@',
      '?a',
      ' ',
      '\\"',
      "'",
      '12D3KooW',
      'baf',
      'un1a',
      '1.1.',
      '::',
    ]
    pumped.push(
      '\u00001',
      'password=',
      ' host=a',
      '"name":"',
      'http:/',
      '1?&',
      ', not "',
      'token',
      'cookie ',
      'basic ',
      '-----BEGIN ',
      '-----BEGIN A-----',
      'AGE-SECRET-KEY-',
    )
    /** Of the processor: others use this machine, too. */
    const microsFor = (length: number, piece: string) => {
      const text = `x ${piece.repeat(length / piece.length)}A!`
      const begun = process.cpuUsage()
      plain().log(text)
      // Only the sum is exact: the kernel estimates the two parts.
      const { user, system } = process.cpuUsage(begun)
      return user + system
    }
    for (const piece of pumped) {
      // The fastest of three, since a single run may include compiling or a garbage collection.
      const fastest = (length: number) => Math.min(...[1, 2, 3].map(() => microsFor(length, piece)))
      const [short, long] = [fastest(25_000), fastest(100_000)]
      // Four times the text: 4 if it is in proportion, 16 if it is the square.
      expect(long, piece).toBeLessThan(10 * short + 10_000)
    }
  })

  it('ends with any text', async () => {
    await fc.assert(
      fc.property(fc.uint16Array({ maxLength: 2_000 }), (codes) => {
        plain().text(String.fromCharCode(...codes))
      }),
      { numRuns: 30 },
    )
  })
})

describe('the log of a report', () => {
  it.each([
    ['a.b network=home service=gone port=80', 'a.b network=network-1 service=service-1 port=80'],
    ['a.b host=x.example:443 reason=no x.example.', 'a.b host=host-1:443 reason=no host-1.'],
    ['a.b name=my files reason=no db.old.internal', 'a.b name=name-1 reason=no host-1'],
    ['{"service":"gone","port":80,"node":"n"}', '{"service":"service-1","port":80,"node":"node-4"}'],
    [`a.b host=127.0.0.1 node=${PEER}`, 'a.b host=127.0.0.1 node=peer-1'],
    ['2a01:4f8:1:2:3:4:5:6:8080: 2a01:4f8::6:54321 2a01:4f8::6.', '2a01:4f8::x:8080: 2a01:4f8::x:54321 2a01:4f8::x.'],
    ['at 192.0.2.7.', 'at 192.0.x.x.'],
    ['a.b -----BEGIN A-----\n  hunter22\nc.d', 'a.b [key]\nc.d'],
    ['a.b host=refused\nc.d refused', 'a.b host=host-1\nc.d refused'],
  ])('redacts %j', (log, shown) => {
    expect(plain().log(log)).toBe(shown)
  })

  it('keeps names on request', () => {
    expect(new Redaction({ names, withNames: true }).log('a.b service=gone')).toBe('a.b service=gone')
  })

  it('tells an unreadable journal from an empty one', async () => {
    expect(await logText({ run: async () => null })).toContain('could not be read')
    expect(await logText({ run: async () => '-- No entries --' })).toContain('no entries')
  })

  it('leaves out what no honest agent logs, by whole lines', async () => {
    const log = (text: string) => logText({ run: async () => text })
    expect(await log(`a\nname=${'x'.repeat(2 ** 20)}\nb\n`)).toBe('a\n[a long line was left out]\nb\n')
    expect(await log(`name=${'x'.repeat(9 * 2 ** 20)}\nb\n`)).toBe('[earlier lines were left out]\nb\n')
    expect((await log(`${'x'.repeat(999)}\n`.repeat(30_000))).length).toBeLessThan(5 * 2 ** 20)
  })
})

it('hides zones, short names in hosts, and the names in metrics', () => {
  const redaction = plain()
  expect(redaction.json({ zone: 'paris', host: 'web.a.home.internal' })).toEqual({
    zone: 'zone-1',
    host: 'web.node-3.network-1.internal',
  })
  expect(redaction.metrics('up{node="a",volume="payroll",network="open",kind="x"} 1')).toBe(
    'up{node="node-3",volume="volume-1",network="open",kind="x"} 1',
  )
})
