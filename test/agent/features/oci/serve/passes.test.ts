/** A build learns the digest of its image from its pass, because another member can move the tag at any moment. */
import { Socket } from 'node:net'
import { expect, it } from 'vitest'
import type { OciDigest } from '../../../../../agent/features/oci/names.ts'
import type { RepositoryName } from '../../../../../agent/features/oci/repositories/repositories.ts'
import { Passes } from '../../../../../agent/features/oci/serve/passes.ts'

it('tells the manifest that was pushed with the pass, and no other', () => {
  const passes = new Passes()
  const name = { space: 'home', path: 'site', text: 'home/site' } as RepositoryName
  const [own, other] = ['a', 'b'].map((digit) => `sha256:${digit.repeat(64)}`) as [OciDigest, OciDigest]
  using pass = passes.issue(name, { mayWrite: true })
  passes.notePushed(passes.redeem(pass.path, new Socket(), false) as RepositoryName, own)
  passes.notePushed(name, other)
  passes.notePushed({ ...name, text: pass.path }, other)
  expect(pass.pushed()).toBe(own)
})
