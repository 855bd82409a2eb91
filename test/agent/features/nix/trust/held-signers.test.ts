/** A pushed path depends on the member that signed it, and not on what that member publishes. */
import { expect, it } from 'vitest'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { CacheKey } from '../../../../../agent/features/nix/formats/signing.ts'
import { HeldSigners } from '../../../../../agent/features/nix/trust/held-signers.ts'
import { TrustedKeys } from '../../../../../agent/features/nix/trust/trust.ts'

it('stays trusted after its signer has unpublished and this agent has restarted, until the grant ends or the key is replaced', () => {
  using db = openDatabase(':memory:')
  const key = CacheKey.ephemeral('ci')
  const facts = { path: `/nix/store/${'a'.repeat(32)}-x`, narHash: 'ab'.repeat(32), narSize: 1, references: [] }
  const path = { ...facts, signatures: [key.sign(facts)], ca: undefined, deriver: undefined, ultimate: false }
  let named = [{ ...key.publicKey, member: '01'.repeat(32) }]
  let maySign = true
  const home = { id: 'home', allows: () => maySign, members: { of: () => undefined } }
  const networks = { closed: () => [home], getClosed: () => home } as never
  const trust = new TrustedKeys(db, CacheKey.ephemeral('own').publicKey, [])
  const start = () => new HeldSigners({ db, networks, trust, signersIn: () => named, isTrusted: () => false })
  start().save(path, 'home')
  // Nix does not trust this network.
  expect(start().judge(path).ok).toBe(false)
  named = [{ ...CacheKey.ephemeral('new').publicKey, member: '01'.repeat(32) }]
  expect(start().judge(path, 'home').ok).toBe(false)
  named = []
  expect(start().judge(path, 'home').ok).toBe(true)
  maySign = false
  expect(start().judge(path, 'home').ok).toBe(false)
})
