/** A certificate that survives its delegate keeps no label by way of a second delegate. */
import { expect, it } from 'vitest'
import { rootFor } from '../../../../agent/engine/credentials/issuing/authority.ts'
import { issueCertificate } from '../../../../protocols/membership/certificate.ts'
import type { LabelChanges, Labels } from '../../../../protocols/membership/labels.ts'
import { issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { DAY, makeFounder } from './homes.ts'

const ADMIN = { role: 'admin' }

function makeNetwork() {
  const { net, issuer, clock } = makeFounder()
  const [{ network }, notAfter] = [net, clock.at + 300 * DAY]
  const delegate = (signer = makeKey()) => {
    const key = signer.publicKey
    const delegation = issuer.delegate(net, key, { may: ['issue', 'revoke'], notAfter })
    const certify = (subject: Uint8Array, name: string) => {
      const times = { issued: ++clock.at, notBefore: clock.at, notAfter: clock.at + 90 * DAY }
      return issueCertificate({ network, subject, name, labels: ADMIN, ...times }, signer, delegation)
    }
    const state = (subject: Uint8Array, labels: Labels, ends: LabelChanges) => {
      const fields = { network, key: subject, scope: 'labels', labels, ends, issued: ++clock.at } as const
      net.takeRevocation(issueRevocation(fields, signer, delegation).bytes)
    }
    const revoke = (...keeps: ReturnType<typeof certify>[]) =>
      issuer.revoke(net, { key, scope: 'member', endsSigned: true, keeps })
    return { key, certify, state, revoke }
  }
  const roleOf = (key: Uint8Array) => net.labelsOf({ key, name: undefined, labels: ADMIN }).role
  return { net, issuer, notAfter, first: delegate(), second: delegate(), roleOf }
}

it.each(['statement', 'certificate'])('this node loses a label that a second delegate gave by %s', (how) => {
  const { net, first, second } = makeNetwork()
  const { key, name } = net.self
  if (how === 'statement') second.state(key, ADMIN, {})
  else net.takeChain(second.certify(key, name))
  net.takeChain(first.certify(key, name))
  expect(net.self.labels.role).toBe('admin')
  first.revoke()
  expect(net.self.labels.role).toBe(how === 'statement' ? 'admin' : undefined)
  second.revoke()
  expect([net.fault(), net.self.labels.role]).toEqual([undefined, undefined])
})

it.each([undefined, 'guest'])('a kept member does not get a label that a second delegate had changed to %s', (role) => {
  const { first, second, roleOf } = makeNetwork()
  const { publicKey: key } = makeKey()
  second.state(key, role ? { role } : {}, role ? {} : { role: null })
  first.revoke(first.certify(key, 'web'))
  expect(roleOf(key)).toBe(role)
  second.revoke()
  expect(roleOf(key)).toBeUndefined()
})

it.each([
  ['ci-*', undefined],
  ['gate', 'admin'],
])('narrowing a delegate to the names %s leaves its own role %s', (names, role) => {
  const { net, issuer, notAfter, first, roleOf } = makeNetwork()
  issuer.delegate(net, first.key, {
    may: ['issue'],
    names: [names],
    notAfter,
    keeps: [first.certify(first.key, 'gate')],
  })
  expect(roleOf(first.key)).toBe(role)
})

it('narrowing ends a label that the delegate has crowded out of this node’s own certificate', () => {
  const { net, issuer, notAfter, first } = makeNetwork()
  const { key, name } = net.self
  net.takeChain(first.certify(key, name))
  first.state(key, Object.fromEntries(Array.from({ length: 16 }, (_, nth) => [`a${nth}`, 'x'])), {})
  issuer.delegate(net, first.key, { may: [], notAfter })
  expect({ ...net.self.labels }).toEqual({})
})

it('the machine with the root key regains a label that the revoked delegate left out of its certificate', () => {
  const { net, first } = makeNetwork()
  const { network, subject, name, issued, notAfter } = net.chain.statement
  const fields = {
    network,
    subject,
    name,
    labels: { site: 'attic' },
    issued: issued + 1,
    notBefore: issued + 1,
    notAfter,
  }
  net.takeChain(issueCertificate(fields, rootFor(net, 'signs').signer))
  // Each is dated a millisecond later.
  for (let nth = 0; nth < 3; nth++) net.takeChain(first.certify(subject, name))
  const { chain } = net
  expect({ ...net.self.labels }).toEqual(ADMIN)
  first.revoke()
  expect({ ...net.self.labels }).toEqual({ site: 'attic' })
  expect(net.revocations.faultOf({ key: subject, chain })).toBeUndefined()
})
