/** A delegate signs a second certificate for a member that the root key admitted. The owner sees it, and no command adopts it unasked. */
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { ephemeralNodeKey } from '../../../agent/engine/credentials/keys/node-key.ts'
import { Frames } from '../../../protocols/frame.ts'
import type { Credentials } from '../../../protocols/hello/hello.ts'
import { type Delegation, decodeDelegation, issueCertificate } from '../../../protocols/membership/certificate.ts'
import { decodeToken } from '../../../protocols/membership/token.ts'
import { RECORDS_PROTOCOL, RecordsAsker } from '../../../protocols/records/exchange.ts'
import { encodeRecord } from '../../../protocols/records/record.ts'
import { invite, Lab, says } from '../../cluster/members.ts'
import type { RealAgent } from '../../support/agents.ts'
import { soon } from '../../support/waiting.ts'
import { Attacker } from '../attacker.ts'

const HOUR_MS = 3_600_000
const gateKey = ephemeralNodeKey()
let lab: Lab
let nas: RealAgent
let address: string
let delegation: Delegation
const guests = new AsyncDisposableStack()

/** Joins under a name of its own choice and announces that certificate. Once the policy selects that name, it connects with one from the delegate, which calls the name assigned. */
async function squat(name: string, issued?: number): Promise<Credentials> {
  const key = ephemeralNodeKey()
  const first = await Attacker.start(key)
  await first.join(decodeToken(await invite(nas, '--label', 'role=guest')), address, name)
  const credentials = first.credentials[0] as Credentials
  const { network } = credentials
  const now = Date.now()
  const body = { v: 1, chain: credentials.chain.bytes, issues: false }
  const record = { kind: 'member', name: 'self', body, network, seq: now, issued: now, expires: now + HOUR_MS }
  const frames = new Frames(await first.openIn(address, network, RECORDS_PROTOCOL))
  await new RecordsAsker(frames).offer([encodeRecord(record, key).bytes], soon())
  await first[Symbol.asyncDispose]()
  await nas.client.put('policy', {
    force: true,
    text: `[[grants]]\nfrom = "name:${name}"\nto = "*"\nallow = ["api:read"]\n`,
  })
  const times = { issued: issued ?? now + 1, notBefore: issued ?? now + 1, notAfter: now + HOUR_MS }
  const fields = { network, subject: key.publicKey, name, labels: { role: 'admin' }, ...times }
  const second = guests.use(await Attacker.start(key))
  second.credentials.push({ ...credentials, chain: issueCertificate(fields, gateKey, delegation) })
  await second.enter(address)
  return credentials
}

beforeAll(async () => {
  lab = await Lab.open()
  nas = await lab.start({ name: 'nas' })
  address = await nas.address()
  await says(nas, 'network', 'create', 'home', '--strict')
  await using gate = await Attacker.start(gateKey)
  await gate.join(decodeToken(await invite(nas, '--name', 'gate')), address)
  await says(nas, 'network', 'delegate', 'home', 'gate', '--may', 'issue')
  using db = new DatabaseSync(join(nas.state, 'state.db'), { readOnly: true })
  const row = db.prepare("SELECT bytes FROM network_statements WHERE kind = 'delegation'").get()
  delegation = decodeDelegation(row?.bytes as Uint8Array)
})
afterAll(async () => {
  await guests.disposeAsync()
  await lab?.[Symbol.asyncDispose]()
})

test('a backdated one is listed, explained and previewed', async () => {
  await squat('old', delegation.issued + 1)
  expect(await says(nas, 'member', 'ls')).toContain('role=guest (also role=admin)')
  expect(await says(nas, 'policy', 'explain', 'old', 'nas', 'api:read')).toContain('Allowed')
  expect(await says(nas, 'allow', 'role=admin', 'content:fetch', '--yes')).toContain('old gains content:fetch')
})

test('a rename does not move the grants of a name that only the delegate calls assigned', async () => {
  await squat('db')
  await says(nas, 'member', 'rename', 'db', 'guest')
  expect(await says(nas, 'policy', 'show')).toContain('name:db')
})

test('a revocation does not keep such a certificate', async () => {
  await squat('web')
  const plan = (request: object) => nas.client.post('members/gate/revoke/plan', request)
  expect(await plan({ keep: ['web'] })).toMatchObject({ kept: [] })
  expect(await plan({ issuer: true, issuedAfter: new Date().toISOString() })).toMatchObject({ kept: [] })
})

test('a revocation says which name’s grants a kept member gets', async () => {
  const credentials = await squat('ci')
  const [invented, issued] = [guests.use(await Attacker.start()), Date.now()]
  const claims = { network: credentials.network, subject: invented.key.publicKey, name: 'ci-2', labels: {} }
  const chain = issueCertificate(
    { ...claims, issued, notBefore: issued, notAfter: issued + HOUR_MS },
    gateKey,
    delegation,
  )
  await nas.client.put('policy', {
    force: true,
    text: '[[grants]]\nfrom = "name:ci-*"\nto = "*"\nallow = ["api:read"]\n',
  })
  invented.credentials.push({ ...credentials, chain })
  await invented.enter(address)
  const said = await says(nas, 'member', 'revoke', 'gate', '--keep', 'ci-2', '--yes')
  expect(said).toContain('stays, with no labels and the grants for name:ci-*')
})
