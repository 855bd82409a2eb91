/** What strangers in the open network are told of a node. */
import { expect, it } from 'vitest'
import { VERSION } from '../../../../agent/base/version.ts'
import { publicPresence } from '../../../../agent/engine/networks/running-networks.ts'

it('tells strangers nothing of the machine, and a name only if its owner chose one', () => {
  expect(publicPresence({ name: 'annas-laptop', isNamePublic: false })).toEqual({ version: VERSION })
  expect(publicPresence({ name: 'mirror', isNamePublic: true })).toEqual({ version: VERSION, name: 'mirror' })
})
