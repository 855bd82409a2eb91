/** A published closure keeps its contents, whatever is pushed under the same paths later. */
import { expect, it } from 'vitest'
import { ownRefusal } from '../../../../../agent/features/nix/trust/own-closures.ts'

it('is not cleared by a later, trusted build of one of its paths', async () => {
  const rebuilt = { path: '/nix/store/dep', narHash: 'aa'.repeat(32), narSize: 1, references: [], signatures: ['own'] }
  const refusalWith = (narHash: string) => {
    const deps = {
      closures: { load: async () => ({ paths: () => [{ ...rebuilt, narHash, signatures: ['revoked'] }] }) },
      heldSigners: {
        judge: ({ signatures }: typeof rebuilt) => ({ ok: signatures.includes('own'), reason: 'untrusted' }),
      },
      nixStore: { published: { keysOf: () => [] }, held: { pushed: () => rebuilt } },
    }
    return ownRefusal({ network: 'home', name: 'app' } as never, deps as never, new AbortController().signal)
  }
  expect(await refusalWith(rebuilt.narHash)).toBeUndefined()
  expect(await refusalWith('bb'.repeat(32))).toBe('/nix/store/dep: untrusted')
})
