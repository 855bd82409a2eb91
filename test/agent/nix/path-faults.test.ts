/** The advice about a key whose name a peer chose. */
import { expect, it } from 'vitest'
import { faultOf } from '../../../agent/nix/path-faults.ts'
import { CacheKey } from '../../../agent/nix/signing.ts'

it.each([
  ['nas-1', true],
  ['x$(id)', false],
  ['x`;id;`', false],
])('suggests a command for %s: %s', (name, isSuggested) => {
  const key = CacheKey.ephemeral('peer')
  const renamed = (text: string) => name + text.slice(text.indexOf(':'))
  const facts = { path: '/nix/store/x', narHash: '00'.repeat(32), narSize: 1, references: [], ca: undefined }
  const provider = { peerId: 'peer', network: 'home', about: 'store', signer: renamed(key.publicKey.text) }
  const entry = { ...facts, signatures: [renamed(key.sign(facts))] }
  expect(faultOf(provider, entry, { ok: false, fault: 'untrusted', reason: '' }).next !== undefined).toBe(isSuggested)
})
