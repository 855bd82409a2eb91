/** How offers and forwards are written in the configuration. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { endpointIn, offerText, parseForward, parseOffer } from '../../../../agent/features/services/service-values.ts'

describe('an offer in the configuration', () => {
  it('says what `agent service add` would', () => {
    expect(parseOffer('web=8080')).toEqual({
      name: 'web',
      host: '127.0.0.1',
      port: 8_080,
      proto: undefined,
      check: 'tcp',
      labels: {},
      weight: 1,
      proxyProtocol: false,
      network: undefined,
    })
    const full =
      'web=[::1]:80?proto=http&check=http:/health&label=tier:front&label=v=2&weight=0&network=home&proxy-protocol=yes'
    expect(parseOffer(full)).toEqual({
      name: 'web',
      host: '::1',
      port: 80,
      proto: 'http',
      check: 'http:/health',
      weight: 0,
      labels: { tier: 'front', v: '2' },
      proxyProtocol: true,
      network: 'home',
    })
    expect(parseOffer('dns=192.0.2.1:53?proto=udp').check).toBe('none')
  })

  it.each([
    ['web', 'must be like'],
    ['web=', 'must be like'],
    ['Web=80', 'not a valid service name'],
    ['web=0', 'needs the port'],
    ['web=65536', 'neither a port'],
    ['web=a:b', 'neither a port'],
    ['web=80?check=ping', 'has an invalid check'],
    ['web=80?proto=udp&check=tcp', 'UDP supports only none'],
    ['web=80?proto=sctp', 'has the protocol'],
    ['web=80?weight=1.5', 'has a weight'],
    ['web=80?label=x', 'not a valid label'],
    ['web=80?wieght=1', 'unknown option "wieght"'],
  ])('is refused as %s', (text, why) => {
    expect(() => offerText.read(text, '/')).toThrow(why)
  })

  it.each(['web=80?check=/hunter2', 'web=80?check=http:/h?a=1&hunter2', '80?check=http:/hunter2'])(
    'is refused as %s without repeating the secret',
    (text) => expect(() => offerText.read(text, '/')).toThrow(/^(?!.*hunter2)/),
  )
})

describe('a forward in the configuration', () => {
  it('says a service, a local port, and how it is used', () => {
    expect(parseForward('web.home.internal=8000')).toEqual({
      name: 'web.home.internal',
      host: '127.0.0.1',
      port: 8_000,
      proto: 'tcp',
      isSticky: false,
      webHosts: [],
    })
    expect(parseForward('dns.pear.home=0.0.0.0:53?proto=udp&sticky=yes')).toMatchObject({
      proto: 'udp',
      isSticky: true,
    })
    expect(parseForward('web=80?host=wiki.example.org&host=wiki.lan').webHosts).toEqual([
      'wiki.example.org',
      'wiki.lan',
    ])
  })

  it.each(['a.b.c.d=80', 'web..home=80', 'web=80?network=home', 'web=80?host=https://a', '=80'])(
    'is refused as %s',
    (text) => {
      expect(() => parseForward(text)).toThrow()
    },
  )
})

it('is of any text one, or a mistake with a reason', async () => {
  await fc.assert(
    fc.property(fc.string(), (text) => {
      for (const parse of [parseOffer, parseForward, endpointIn]) {
        try {
          const { port } = parse(text)
          expect(port).toBeLessThanOrEqual(65_535)
        } catch (error) {
          expect((error as Error).message).toMatch(/^(has|must|needs)/)
        }
      }
    }),
  )
})
