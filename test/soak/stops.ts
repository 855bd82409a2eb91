/**
 * `npm run soak -- stops`: the acknowledged commits that PostgreSQL loses, and the time without any, when its machine is shut down five times, loses
 * power, and loses power after two minutes with a full disk. Needs what test/lab/apps/stops.test.ts needs.
 */
import assert from 'node:assert/strict'
import { setTimeout as delay } from 'node:timers/promises'
import { fillDisk, openDatabaseLab, Writer } from '../machines/database-lab.ts'
import type { Machine } from '../machines/machine.ts'

const POWEROFFS = 5
const FULL_MS = 120_000

{
  await using lab = await openDatabaseLab(console.log)
  const round = async (what: string, stop: (holder: Machine) => Promise<void>) => {
    const { holder, client } = await lab.ready()
    await using writer = new Writer(client)
    await writer.more(100)
    await stop(holder)
    await writer.more(100)
    const missing = await writer.missing()
    console.log(
      `${what}: ${missing} of ${writer.acknowledged} rows missing, ${writer.longestPauseMs} ms without a commit`,
    )
    await holder.boot()
    return missing
  }
  for (let count = 0; count < POWEROFFS; count++) assert.equal(await round('poweroff', (one) => one.powerOff()), 0)
  await round('power cut', (one) => one.cutPower())
  await round('full disk, then power cut', async (one) => {
    const free = await fillDisk(one)
    await delay(FULL_MS)
    await one.cutPower()
    await free()
  })
}
process.exit(0)
