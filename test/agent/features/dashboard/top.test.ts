/** The layout of `agent top` for a busy network, on terminals of any size. */
import { expect, test } from 'vitest'
import { frame, type Overview } from '../../../../agent/features/dashboard/commands/top-frame.ts'
import { textWidth } from '../../../../agent/tools/cli/table.ts'

const EVIL = `\x1b[2J\u202eevil\n${'界'.repeat(10_000)}`
const plain = { style: (_style: unknown, text: string) => text }
const many = <T>(length: number, make: (nth: number) => T) => Array.from({ length }, (_, nth) => make(nth))

function busy(name: string, warnings: object[] = [{ message: 'web29 is down', next: 'Look.' }]): Overview {
  const peer = { name, path: 'direct', relay: null, rttMs: 1.3, networks: ['home'], connectedSeconds: 4_000 }
  const service = (nth: number) => ({ network: 'home', name: `web${nth}`, address: `web${nth}.home.internal` })
  const transfer = { direction: 'in', name, state: 'running', doneBytes: 4e8, totalBytes: 1e9, endedAt: null }
  const app = { name: 'db', slot: 0, node: name, state: 'healthy', online: true, exitCode: null, source: name }
  return {
    status: {
      name: 'laptop',
      health: warnings.length > 0 ? 'down' : 'healthy',
      warnings,
      notices: [{ message: 'pi has been offline for 2 h' }],
      peers: many(10, (nth) => ({ ...peer, peerId: `p${nth}` })),
      services: many(30, (nth) => ({ ...service(nth), instanceCount: 1, healthyCount: nth === 29 ? 0 : 1 })),
      instances: [],
      content: { bytes: 3e9, quotaBytes: 1e10 },
    },
    transfers: many(8, () => ({ ...transfer, bytesPerSecond: 11e6, secondsLeft: 55, peers: [peer, peer] })),
    uptime: {
      services: many(30, (nth) => ({
        ...service(nth),
        slots: [null, null, 1, 0, 0, 0, ...many(42, () => 1)],
        availability: 0.9347,
      })),
      traffic: { inBytes: [5e9], outBytes: [1e8] },
    },
    apps: [{ ...app, since: new Date().toISOString(), restarts: 0 }],
    volumes: [{ ref: 'data', summary: name, sizeBytes: 1e9, copies: 2, goodCopies: 2 }],
    vpnPeers: [{ name, path: 'carried', via: [name], rttMs: 20, receivedBytes: 1e6, sentBytes: 1e5 }],
    members: [],
    offline: [],
  } as unknown as Overview
}

test('shows every section on 80 by 24, with trouble first', () => {
  const text = frame(busy('nas'), plain, { columns: 80, rows: 24 }).join('\n')
  expect(text).toMatch(/^● laptop: web29 is down\n/)
  expect(text).toMatch(/^SERVICES \+\d+ .*\nweb29\.home +down +·▄_█{21} +93\.4%$/m)
  expect(text).toMatch(/^↓ nas +████░{6} 954 MiB +10\.5 MiB\/s, 55 s left +from nas, nas$/m)
  for (const title of ['MACHINES', 'APPS', 'VOLUMES', 'VPN', 'Disk']) expect(text).toContain(`\n${title}`)
})

test('takes its headline from the agent, whatever the rows show', () => {
  const head = (...messages: string[]) =>
    frame(
      busy(
        'nas',
        messages.map((message) => ({ message, next: 'Do this.' })),
      ),
      plain,
    ).slice(0, 2)
  expect(head('first', 'second')).toEqual(['● laptop: first (and 1 more)', 'Do this.'])
  expect(head()).toEqual(['● laptop: All is well', 'pi has been offline for 2 h'])
})

test.each([
  [200, 100],
  [80, 24],
  [40, 12],
  [10, 2],
])('fits %i by %i, whatever peers call themselves', (columns, rows) => {
  const lines = frame(busy(EVIL, [{ code: 'disk.full', message: EVIL, next: EVIL }]), plain, { columns, rows })
  expect(lines.length).toBeLessThanOrEqual(rows)
  expect(lines.filter((line) => textWidth(line) > columns || /[\p{Cc}\p{Cf}]/u.test(line))).toEqual([])
})
