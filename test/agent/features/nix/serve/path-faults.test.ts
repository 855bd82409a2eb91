/** The advice about a key whose name a peer chose, and which refusals are remembered. */
import { expect, it } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { CacheKey } from '../../../../../agent/features/nix/formats/signing.ts'
import { type Fault, faultOf, PathFaults } from '../../../../../agent/features/nix/serve/path-faults.ts'
import { memoryLog } from '../peers.ts'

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

it("remembers a member's refused offer, however many of strangers are refused", () => {
  const faults = new PathFaults(
    () => undefined,
    () => 0,
    memoryLog(),
  )
  const fault: Fault = { path: '/nix/store/x', code: 'forged', reason: '', next: undefined }
  const member = { peerId: 'member', network: 'home', about: 'store', signer: '' }
  faults.report(member, fault, [])
  for (let nth = 0; nth < 1_000; nth++)
    faults.report({ ...member, peerId: `${nth}`, network: OPEN_NETWORK_ID }, fault, [])
  expect(faults.has(member)).toBe(true)
})
