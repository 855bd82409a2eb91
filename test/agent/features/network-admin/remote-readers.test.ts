/** What the audit log and the policy leave out for a member on another machine. */
import { expect, it, vi } from 'vitest'
import { auditRoutes } from '../../../../agent/features/network-admin/audit/api.ts'
import { policyRoutes } from '../../../../agent/features/network-admin/policy/api.ts'
import type { Caller } from '../../../../agent/tools/api/caller.ts'

const confined: Caller = { kind: 'member', peerId: 'eve', confinedTo: { id: 'ab', name: 'home' } }

it('hides the names in others’ requests from a member that may see only one network', async () => {
  const entry = { at: '2027-01-01T00:00:00Z', event: 'api.admin', network: 'home', why: 'DELETE /v1/services/payroll' }
  async function* read() {
    for (const peerId of ['boss', 'eve']) yield { ...entry, peerId }
  }
  const [route] = auditRoutes({ networks: () => ({ networks: [{ name: 'home' }] }) } as never, { read } as never)
  const shown = async (caller: Caller) => {
    const entries = route?.handle({ input: { limit: 9 }, caller } as never) as AsyncIterable<typeof entry>
    return await Array.fromAsync(entries, ({ why }) => why)
  }
  expect(await shown(confined)).toEqual(['DELETE /v1/services/…', entry.why])
  expect(await shown({ kind: 'member', peerId: 'eve' })).toEqual([entry.why, entry.why])
})

it('compares delegates’ policies only for a caller that can edit the policy', () => {
  const policy = vi.fn()
  const [route] = policyRoutes({ policy } as never)
  for (const caller of [confined, { kind: 'local' }]) void route?.handle({ input: {}, caller } as never)
  expect(policy.mock.calls.map(([, mayEdit]) => mayEdit)).toEqual([false, true])
})
