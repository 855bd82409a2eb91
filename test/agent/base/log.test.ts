/** The log as people read it on a terminal, and as programs read it elsewhere. */
import { describe, expect, it } from 'vitest'
import { makeLog, readableLine } from '../../../agent/base/log.ts'

const line = (fields: object) =>
  readableLine(JSON.stringify({ level: 'info', time: '2026-01-02T15:04:05.678Z', ...fields }))

describe('a line for people', () => {
  it('has time, level, event and fields', () => {
    expect(line({ msg: 'peer.connected', peerId: '12D3', rttMs: 3, tags: ['a'] })).toBe(
      '15:04:05 info  peer.connected peerId=12D3 rttMs=3 tags=["a"]\n',
    )
  })

  it('shows where an error came from, below', () => {
    expect(
      line({ msg: 'api.failed', err: { type: 'Error', message: 'no', stack: 'Error: no\n    at f (x.ts:1:2)' } }),
    ).toBe('15:04:05 info  api.failed\n               Error: no\n                at f (x.ts:1:2)\n')
  })

  it('has nothing in it that acts on the terminal, whatever a peer put into a field', () => {
    expect(line({ msg: 'peer.refused', reason: '\x1b[2Jgone\r\n15:04:06 error forged' })).toBe(
      '15:04:05 info  peer.refused reason=[2Jgone 15:04:06 error forged\n',
    )
  })
})

it('shows no more of a URL than cannot be a secret', () => {
  const lines: string[] = []
  const log = makeLog('info', { journal: { write: (one) => lines.push(one) } })
  const urls = [
    'http://ann:hunter2@web.home.internal:81/hunter2?hunter2#hunter2',
    'https://hooks.example/hunter2',
    'git+https://hooks.example/hunter2',
    '/v2/app?hunter2',
    'http://ann:hunter/2@web.home.internal/',
  ]
  for (const url of [...urls, 'ann:hunter2@web.home.internal:81']) log.info({ url }, 'test.asked')
  log.info({ url: `/v2/pass-${'5e'.repeat(16)}/manifests/1` }, 'test.asked')
  expect(lines.pop()).toContain('"/v2/pass-…/manifests/1"')
  log.info({ reason: `pass-${'5e'.repeat(16)} is full` }, 'test.failed')
  expect(lines.pop()).toContain('"pass-… is full"')
  expect(lines.map((one) => (JSON.parse(one) as { url: string }).url)).toEqual([
    'web.home.internal:81',
    'hooks.example',
    'hooks.example',
    '/v2/app',
    '…',
    'web.home.internal:81',
  ])
})

it.each(['proxy.refused', 'peer.connected', 'image.stale'])(
  'logs only the start of a flood of %s, but counts them all',
  (event) => {
    const lines: string[] = []
    let counted = 0
    const log = makeLog('info', { journal: { write: (one) => void lines.push(one) }, onEntry: () => counted++ })
    for (let nth = 0; nth < 1_000; nth++) log.child({}).info({}, event)
    log.info({}, 'peer.refused')
    expect([lines.length, counted]).toEqual([102, 1_001])
    expect(lines[100]).toContain('log.rate_limited')
  },
)

it('shortens long values, wherever they are', () => {
  const lines: string[] = []
  const host = 'z'.repeat(16_000)
  const log = makeLog('info', { journal: { write: (one) => lines.push(one) } })
  log.info({ host, hosts: [host], err: new Error(host), port: 1 }, 'test.asked')
  expect(lines.join().length).toBeLessThan(8_000)
  expect(JSON.parse(lines.join())).toMatchObject({ host: `${'z'.repeat(1_000)}…`, port: 1 })
})
