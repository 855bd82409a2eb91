/** What people type for `agent run`. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { type AppFlags, draftOf } from '../../../../agent/features/apps/commands/flags.ts'
import { parseImage } from '../../../../agent/features/apps/images.ts'

const digest = `sha256:${'0'.repeat(64)}`

async function failsOnlyWithAdvice(parse: (text: string) => unknown, unit: fc.Arbitrary<string>): Promise<void> {
  await fc.assert(
    fc.property(fc.string({ unit }), (text) => {
      try {
        parse(text)
      } catch (error) {
        expect(error).toBeInstanceOf(AgentError)
      }
    }),
  )
}

describe('flags', () => {
  it('are read as Docker users write them', () => {
    const flags = {
      memory: '1.5g',
      cpu: '.5',
      stopTimeout: '1m30s',
      offer: ['dns=53:5353/udp'],
      volume: ['data', '/srv:/srv:ro'],
      env: ['A=b=c'],
    }
    expect(draftOf(flags, [], true)).toMatchObject({
      memoryBytes: 1.5 * 1024 ** 3,
      milliCpus: 500,
      stopSeconds: 90,
      offers: [{ service: 'dns', port: 53, target: 5_353, proto: 'udp' }],
      volumes: [{ name: 'data', path: '/data' }],
      binds: [{ source: '/srv', path: '/srv', readOnly: true }],
      variables: { A: 'b=c' },
      restart: 'always',
    })
  })

  it.each<[AppFlags, RegExp]>([
    [{ memory: 'lots' }, /--memory must be a size/],
    [{ disk: '500' }, /--disk must have a unit/],
    [{ offer: ['70000'] }, /port of --offer/],
    [{ volume: ['./data:/data'] }, /another machine/],
    [{ env: ['NOT_SET_ANYWHERE'] }, /has no value/],
    [{ envFile: '/nonexistent' }, /cannot read --env-file/],
  ])('%o is refused', (flags, message) => {
    expect(() => draftOf(flags, [], false)).toThrow(message)
  })

  it('never crash the command', async () => {
    const unit = fc.constantFrom(':', '/', '=', '.', '80', 'ro', 'udp', 'M', 'a')
    await failsOnlyWithAdvice((text) => draftOf({ offer: [text] }, [], false), unit)
    await failsOnlyWithAdvice((text) => draftOf({ volume: [text], memory: text }, [], false), unit)
  })
})

describe('the name of an image', () => {
  it.each([
    ['nginx', { repository: 'nginx', tag: 'latest' }, false],
    ['home/team/app:1', { repository: 'team/app', tag: '1' }, true],
    ['127.0.0.1:7478/home/app', { repository: 'app', tag: 'latest' }, true],
    [`quay.io/home/app@${digest}`, { registry: 'quay.io', repository: 'home/app', digest }, false],
    ['registry.example:5000/app:2', { registry: 'registry.example:5000', repository: 'app', tag: '2' }, false],
  ])('%s', (text, image, isOurs) => {
    expect(parseImage(text, 'home')).toEqual({ image, isOurs })
  })

  it.each(['', 'Nginx', 'app:', 'app@sha256:12', 'docker-archive:/etc/image.tar', 'a//b'])('%j is refused', (text) => {
    expect(() => parseImage(text, 'home')).toThrow('is not the name of an image')
  })

  it('never crashes the agent', async () => {
    await failsOnlyWithAdvice(
      (text) => parseImage(text, 'home'),
      fc.constantFrom(':', '/', '@', '.', 'home', digest, 'a'),
    )
  })
})
