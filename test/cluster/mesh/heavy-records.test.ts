/** Records that are slow to decode delay a user no more than as many harmless bytes, both where a stranger offers them and where they are forwarded. */
import { setTimeout as delay } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { ephemeralNodeKey, type NodeKey } from '../../../agent/engine/credentials/keys/node-key.ts'
import { fileCid } from '../../../protocols/artifact/artifact.ts'
import { encodeCbor, VALUES_MAX } from '../../../protocols/cbor.ts'
import { Frames } from '../../../protocols/frame.ts'
import { RECORDS_PROTOCOL, RecordsAsker } from '../../../protocols/records/exchange.ts'
import { OPEN_NETWORK } from '../../../protocols/records/record.ts'
import { RealAgent, until } from '../../support/agents.ts'
import { EvilPeer } from '../../support/evil-peer.ts'
import { soon } from '../../support/waiting.ts'

const PADDING_BYTES = 60_000
/** A megabyte a second: twice what once stopped an agent. */
const OFFER_MS = 60
/** The kinds alternate, so that other load on the machine affects them alike. */
const ROUNDS = 6
const RECORDS_PER_ROUND = 8
const cid = fileCid('0'.repeat(64))

/** Keys that differ only at their end are the slowest to sort. */
function mapOf(keys: number, value: unknown): Record<string, unknown> {
  const keyBytes = Math.floor(PADDING_BYTES / keys) - encodeCbor(value).byteLength - (keys > VALUES_MAX ? 1 : 2)
  return Object.fromEntries(Array.from({ length: keys }, (_, nth) => [nth.toString(36).padStart(keyBytes, '_'), value]))
}

const PADDINGS = {
  harmless: new Uint8Array(PADDING_BYTES),
  // The record's own fields take 32 values, and each entry three.
  heaviest: mapOf(Math.floor((VALUES_MAX - 32) / 3), cid),
  overLimit: mapOf(10_000, 0),
}
type Kind = keyof typeof PADDINGS
const KINDS = Object.keys(PADDINGS) as Kind[]

/** Signed by hand, since encodeRecord refuses what a reader would. */
function recordOf(key: NodeKey, nth: number, padding: unknown): Uint8Array {
  const now = Date.now()
  const payload = encodeCbor({
    v: 1,
    network: OPEN_NETWORK,
    kind: 'artifact',
    name: `padded-${nth}`,
    publisher: key.publicKey,
    seq: now + nth,
    issued: now,
    expires: now + 3_600_000,
    body: { type: 'file', cid, sizeBytes: 1, description: '', padding },
  })
  return Buffer.concat([key.sign(Buffer.concat([Buffer.from('undernet/record/1\0'), payload])), payload])
}

/** Offers the records at a fixed rate, and returns how many were accepted. */
async function offer(from: EvilPeer, peerId: string, records: Uint8Array[]): Promise<number> {
  let accepted = 0
  for (const record of records) {
    const paced = delay(OFFER_MS)
    const signal = soon()
    try {
      const frames = new Frames(await from.host.openStream(peerId, RECORDS_PROTOCOL, signal))
      accepted += (await new RecordsAsker(frames).offer([record], signal)).accepted
      await frames.close(signal)
    } catch {
      // A record over the limit resets the stream.
    }
    await paced
  }
  return accepted
}

async function timeStatus(agent: RealAgent, timesMs: number[], signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    const startedMs = performance.now()
    await agent.json('status')
    timesMs.push(performance.now() - startedMs)
  }
}

function medianOf(values: number[]): number {
  return values.toSorted((a, b) => a - b)[values.length >> 1] ?? Number.NaN
}

it('the median time for `agent status` is at most twice that with harmless records', async () => {
  await using near = await RealAgent.start({ name: 'near' })
  const bootstrap = await near.address()
  await using far = await RealAgent.start({ name: 'far', bootstrap: [bootstrap] })
  await using sender = await EvilPeer.start({ bootstrap })
  // An agent ignores a peer that has sent an invalid record.
  await using offender = await EvilPeer.start({ bootstrap, name: 'offender' })
  const { peerId } = await near.status()
  const watched = [near, far].map((agent) => ({
    agent,
    timesMs: { harmless: [], heaviest: [], overLimit: [] } as Record<Kind, number[]>,
  }))
  let known = 0
  for (let round = 0; round < ROUNDS; round++)
    for (const kind of KINDS) {
      const key = ephemeralNodeKey()
      const records = Array.from({ length: RECORDS_PER_ROUND }, (_, nth) => recordOf(key, nth, PADDINGS[kind]))
      const over = new AbortController()
      const timing = watched.map(({ agent, timesMs }) => timeStatus(agent, timesMs[kind], over.signal))
      const accepted = await offer(kind === 'overLimit' ? offender : sender, peerId, records)
      over.abort()
      await Promise.all(timing)
      expect(accepted, kind).toBe(kind === 'overLimit' ? 0 : RECORDS_PER_ROUND)
      known += accepted
      await until(async () => (await far.status()).artifacts.known === known, {
        what: 'they are forwarded',
      })
    }
  for (const { agent, timesMs } of watched) {
    console.log(`${agent.name}: ${KINDS.map((kind) => `${kind} ${medianOf(timesMs[kind]).toFixed(1)} ms`).join(', ')}`)
    for (const kind of KINDS)
      expect(medianOf(timesMs[kind]), `${kind} at ${agent.name}`).toBeLessThanOrEqual(2 * medianOf(timesMs.harmless))
  }
})
