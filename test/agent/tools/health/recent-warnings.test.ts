/** Warnings about events are bounded in number and in time. */
import { expect, it } from 'vitest'
import { RecentWarnings } from '../../../../agent/tools/health/recent-warnings.ts'

it('shows the last five subjects, each once, until they are cleared or an hour has passed', () => {
  let now = 0
  const recent = new RecentWarnings(() => now)
  const warn = (subject: string, message = subject) => recent.set(subject, { code: 'peer.fault', message, next: '' })
  const shown = () => recent.list().map(({ message }) => message)
  for (const subject of 'abcdefg') warn(subject)
  warn('d', 'd again')
  expect(shown()).toEqual(['c', 'e', 'f', 'g', 'd again'])
  recent.set('e', undefined)
  expect(shown()).toEqual(['c', 'f', 'g', 'd again'])
  now += 61 * 60_000
  expect(shown()).toEqual([])
})

it('shortens a message, which may quote a peer', () => {
  const recent = new RecentWarnings()
  recent.set('peer', { code: 'peer.fault', message: 'x'.repeat(100_000), next: '' })
  expect(recent.list()[0]?.message).toMatch(/^x{1000}…$/)
})
