/** Publishing the records of a node's instances. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { Announcer } from '../../../../../agent/features/apps/host/announcer.ts'
import type { InstanceBody } from '../../../../../protocols/run/instance.ts'
import { makeStore } from '../../../engine/catalog/catalog.ts'

it('publishes the others while one fails, and that one once it can', () => {
  vi.useFakeTimers()
  onTestFinished(() => void vi.useRealTimers())
  using store = makeStore()
  const sources: Record<string, string> = { 'large.0': 'x'.repeat(70_000), 'web.0': 'web' }
  using announcer = new Announcer(store.records, (name) => ({ source: sources[name] }) as InstanceBody, store.log)
  for (const name of Object.keys(sources)) announcer.changed(name)
  vi.advanceTimersByTime(20_000)
  expect(store.records.ownNames('instance')).toEqual(['web.0'])
  expect(store.log.entries).toHaveLength(1)
  sources['large.0'] = 'small'
  vi.advanceTimersByTime(6_000)
  expect(store.records.ownNames('instance').sort()).toEqual(['large.0', 'web.0'])
})
