/** In a strict network, members without any grant cannot keep a node busy, displace its hosts or pose as one. */
import { once } from 'node:events'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { ephemeralNodeKey, type NodeKey } from '../../../agent/engine/credentials/keys/node-key.ts'
import { connectionOn } from '../../../agent/features/remote/member-connection.ts'
import { API_PROTOCOL } from '../../../protocols/api/api.ts'
import { Frames } from '../../../protocols/frame.ts'
import type { Credentials } from '../../../protocols/hello/hello.ts'
import { decodeDelegation, issueCertificate } from '../../../protocols/membership/certificate.ts'
import { decodeToken } from '../../../protocols/membership/token.ts'
import { RECORDS_PROTOCOL, RecordsAsker } from '../../../protocols/records/exchange.ts'
import { encodeRecord } from '../../../protocols/records/record.ts'
import { RESTIC_PROTOCOL } from '../../../protocols/restic/restic.ts'
import { RUN_PROTOCOL } from '../../../protocols/run/exchange.ts'
import { allSee, invite, joinWith, Lab, refuses, says } from '../../cluster/members.ts'
import type { RealAgent } from '../../support/agents.ts'
import { soon } from '../../support/waiting.ts'
import { Attacker } from '../attacker.ts'

const HOUR_MS = 3_600_000
let lab: Lab
let nas: RealAgent
let address: string
let mallory: Attacker
let network: Uint8Array

/** Tells nas that the key is a member, and online. */
async function announce(key: NodeKey, chain: Uint8Array): Promise<void> {
  const issued = Date.now()
  const records = [
    { kind: 'member', name: 'self', body: { v: 1, chain, issues: false } },
    { kind: 'presence', name: 'node', body: { version: '0.1.0' } },
  ].map((one) => encodeRecord({ ...one, network, seq: issued, issued, expires: issued + HOUR_MS / 6 }, key).bytes)
  const frames = new Frames(await mallory.openIn(address, network, RECORDS_PROTOCOL))
  expect(await new RecordsAsker(frames).offer(records, soon())).toMatchObject({ accepted: 2 })
  await frames.close(soon())
}

beforeAll(async () => {
  lab = await Lab.open()
  nas = await lab.start({ name: 'nas' })
  address = await nas.address()
  await says(nas, 'network', 'create', 'home', '--strict')
  mallory = await Attacker.start()
  await mallory.join(decodeToken(await invite(nas, '--name', 'mallory')), address)
  const credentials = mallory.credentials[0] as Credentials
  network = credentials.network
  await announce(mallory.key, credentials.chain.bytes)
})
afterAll(async () => {
  await mallory?.[Symbol.asyncDispose]()
  await lab?.[Symbol.asyncDispose]()
})

test.each([API_PROTOCOL, RESTIC_PROTOCOL])('a deep pipeline on %s is cut', async (protocol) => {
  const connection = connectionOn(await mallory.openIn(address, network, protocol))
  let text = ''
  connection.on('data', (chunk) => {
    text += chunk
  })
  connection.write('GET / HTTP/1.1\r\nHost: x\r\n\r\n'.repeat(200))
  await once(connection, 'close', { signal: soon() }).catch(() => expect(connection.destroyed).toBe(true))
  expect(text.split('HTTP/1.1').length).toBeLessThan(40)
})

test('a member without run:host is not asked for volumes', async () => {
  await says(nas, 'volume', 'ls')
  expect(mallory.hears(address, network, RUN_PROTOCOL)).toBe(false)
})

test('invented members do not keep a host from being asked', async () => {
  const pi = await lab.start({ name: 'pi' })
  await joinWith(pi, await invite(nas, '--name', 'pi'))
  await allSee([nas], ['nas', 'mallory', 'pi'])
  await says(nas, 'network', 'delegate', 'home', 'mallory', '--may', 'issue', '--names', 'ci-*')
  using db = new DatabaseSync(join(nas.state, 'state.db'), { readOnly: true })
  const row = db.prepare("SELECT bytes FROM network_statements WHERE kind = 'delegation'").get()
  const delegation = decodeDelegation(row?.bytes as Uint8Array)
  for (let nth = 0; nth < 200; nth++) {
    const [key, issued] = [ephemeralNodeKey(), Date.now()]
    const times = { issued, notBefore: issued, notAfter: issued + HOUR_MS }
    const fields = { network, subject: key.publicKey, name: `ci-${nth}`, labels: {}, ...times }
    await announce(key, issueCertificate(fields, mallory.key, delegation).bytes)
  }
  const run = ['run', '--name', 'web', '--detach', '--image', `example.org/web@sha256:${'a'.repeat(64)}`]
  await says(nas, 'allow', 'nas', 'run:*', '--yes')
  await says(nas, 'allow', 'pi', 'run:*', '--yes')
  expect(await refuses(nas, ...run)).toContain(' pi: ')
})
