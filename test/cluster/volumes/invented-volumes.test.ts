/** What a member with `volume:use` invents takes little room, and ends with the member. */
import { expect, test } from 'vitest'
import { encodeCbor } from '../../../protocols/cbor.ts'
import { Frames } from '../../../protocols/frame.ts'
import { decodeToken } from '../../../protocols/membership/token.ts'
import { decodeVolumeReply, VOLUME_FRAME_BYTES_MAX, VOLUME_PROTOCOL } from '../../../protocols/volume/exchange.ts'
import { bodyOf, emptyEntry, entryIn } from '../../../protocols/volume/volume.ts'
import { Attacker } from '../../lab/attacker.ts'
import { soon } from '../../support/waiting.ts'
import { invite, joinWith, Lab, says } from '../members.ts'

const FLAGS = ['--no-open', '--volume-helper', 'off', '--volume-room', '10GiB']
const EMPTY = emptyEntry({ sizeBytes: 2 ** 28, copies: 0 })

test.each(['itself', 'its issuer'])(
  'gets eight copies of one name on each machine, and none is left after revoking %s',
  async (who) => {
    await using lab = await Lab.open()
    const pi = await lab.start({ name: 'pi', flags: FLAGS })
    await says(pi, 'network', 'create', 'home')
    const address = await pi.address()
    const nas = await lab.start({ name: 'nas', flags: FLAGS, bootstrap: [address] })
    await joinWith(nas, await invite(pi, '--name', 'nas'))
    const gate = await lab.start({ name: 'gate', flags: FLAGS, bootstrap: [address] })
    await joinWith(gate, await invite(pi, '--name', 'gate'))
    await says(pi, 'network', 'delegate', 'home', 'gate', '--yes')
    await expect.poll(async () => (await gate.run('invite')).code).toBe(0)
    await using eve = await Attacker.start()
    await eve.join(decodeToken(await invite(gate, '--name', 'eve')), await gate.address())
    const network = eve.credentials[0]?.network as Uint8Array
    const replies: string[] = []
    for (const at of [address, await nas.address()])
      for (let id = 0; id < 10; id++) {
        const frames = new Frames(await eve.openIn(at, network, VOLUME_PROTOCOL))
        const volume = `scratch.${String(id).padStart(16, '0')}`
        await frames.write(
          encodeCbor({ volume, request: { op: 'hold' }, news: { seq: 1, body: bodyOf(EMPTY) } }),
          soon(),
        )
        replies.push(decodeVolumeReply((await frames.read(soon(), VOLUME_FRAME_BYTES_MAX)) as Uint8Array).type)
        await frames.close(soon())
      }
    const each = [...Array(8).fill('done'), 'error', 'error']
    expect(replies).toEqual([...each, ...each])

    await says(pi, 'member', 'revoke', ...(who === 'itself' ? [eve.peerId] : ['gate', '--issuer']), '--yes')
    await expect.poll(() => pi.client.get('volumes')).toMatchObject({ volumes: [] })
  },
)

test('cannot list a snapshot so late that no other can follow it', () => {
  const listing = (count: number) =>
    entryIn(bodyOf({ ...EMPTY, holds: [{ name: `${'a'.repeat(16)}-${count}`, takenMs: 0 }] }))
  expect(listing(Date.now())).toBeDefined()
  expect(listing(10 ** 15 - 2)).toBeUndefined()
})
