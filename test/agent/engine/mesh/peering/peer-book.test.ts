/** Peers remembered across restarts. */
import { mkdtempDisposableSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, test } from 'vitest'
import { Newcomers } from '../../../../../agent/engine/mesh/admission/newcomers.ts'
import { PeerBook } from '../../../../../agent/engine/mesh/peering/peer-book.ts'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { memoryDatabase } from '../nodes.ts'

const STRANGER = { isMember: false, wasDialled: false, group: '192.0.2' }
const MEMBER = { ...STRANGER, isMember: true }
const ADDRESSES = ['/ip4/192.0.2.1/tcp/1']

describe('PeerBook', () => {
  test('remembers peers, newest first, across a restart', () => {
    const db = memoryDatabase()
    const book = new PeerBook(db)
    book.remember('a', ['/ip4/192.0.2.1/tcp/1'], STRANGER, 1_000)
    book.remember('b', ['/ip4/192.0.2.2/tcp/1'], STRANGER, 2_000)
    book.remember('a', ['/ip4/192.0.2.3/tcp/1'], STRANGER, 3_000)
    expect(new PeerBook(db).recent(10)).toEqual([
      { peerId: 'a', addresses: ['/ip4/192.0.2.3/tcp/1'], connectedMs: 3_000, isMember: false, wasDialled: false },
      { peerId: 'b', addresses: ['/ip4/192.0.2.2/tcp/1'], connectedMs: 2_000, isMember: false, wasDialled: false },
    ])
    expect(new PeerBook(db).recent(1)).toHaveLength(1)
  })

  test('keeps the range of a member behind a NAT memberRanges after a restart, also if it has used a relay since', () => {
    const book = new PeerBook(memoryDatabase())
    for (const group of ['198.51.100', '203.0.113', '12D3KooWRelay'])
      book.remember('a', ADDRESSES, { ...MEMBER, group }, 0)
    const gate = { isMember: () => false, revocationTest: () => () => false }
    expect(new Newcomers(gate, () => undefined, book.recent(1)).memberRanges()).toEqual(['192.0.2', '203.0.113'])
  })

  test('stops writing for strangers that keep connecting, but not for members or peers that it dials', () => {
    using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-book-'))
    using db = openDatabase(join(directory.path, 'state.db'))
    const book = new PeerBook(db)
    for (let nth = 0; nth < 8_000; nth++) book.remember(`s${nth}`, ADDRESSES, STRANGER, nth)
    expect(book.recent(1)[0]?.connectedMs).toBeLessThan(7_000)
    book.remember('member', ADDRESSES, MEMBER, 0)
    book.remember('dialled', ADDRESSES, { ...STRANGER, wasDialled: true }, 0)
    expect(book.recent(2).map(({ peerId }) => peerId)).toEqual(['member', 'dialled'])
  })

  test('skips the unusable addresses that an older agent stored', () => {
    const book = new PeerBook(memoryDatabase())
    book.remember('a', ['/dns4/a/bogus/tcp/80', '/dns4/localhost/tcp/1', '/ip4/192.0.2.1/tcp/1'], MEMBER, 1)
    expect(book.recent(1)[0]?.addresses).toEqual(['/ip4/192.0.2.1/tcp/1'])
  })

  test('does not write again for a peer that comes and goes', () => {
    const book = new PeerBook(memoryDatabase())
    book.remember('a', ['/ip4/192.0.2.1/tcp/1'], STRANGER, 1_000)
    book.remember('a', ['/ip4/192.0.2.1/tcp/1'], STRANGER, 2_000)
    expect(book.recent(1)[0]?.connectedMs).toBe(1_000)
    book.remember('a', ['/ip4/192.0.2.1/tcp/1'], STRANGER, 1_000_000)
    expect(book.recent(1)[0]?.connectedMs).toBe(1_000_000)
  })

  test('keeps members whatever number of strangers comes after them, and gives them first', () => {
    const book = new PeerBook(memoryDatabase())
    book.remember('member', ['/ip4/192.0.2.1/tcp/1'], MEMBER, 1)
    for (let number = 0; number < 1_200; number++)
      book.remember(`p${number}`, ['/ip4/192.0.2.1/tcp/1'], { ...STRANGER, group: `range ${number}` }, number + 2)
    expect(book.recent(1)).toMatchObject([{ peerId: 'member', isMember: true }])
    book.remember('member', ['/ip4/192.0.2.1/tcp/1'], STRANGER, 2_000)
    expect(book.recent(1)).toMatchObject([{ peerId: 'member', isMember: false }])
  })

  test('keeps eight strangers of a range or an IPv6 /48, and all of its members', () => {
    const book = new PeerBook(memoryDatabase())
    book.remember('honest', ADDRESSES, STRANGER, 1)
    for (let nth = 0; nth < 64; nth++) {
      book.remember(`four${nth}`, ADDRESSES, { ...STRANGER, group: '45.9.0' }, nth + 2)
      book.remember(`six${nth}`, ADDRESSES, { ...STRANGER, group: `2001:db8:1:${nth}00` }, nth + 2)
    }
    expect(book.recent(3).map(({ peerId }) => peerId)).toContain('honest')
    for (let nth = 0; nth < 20; nth++) book.remember(`member${nth}`, ADDRESSES, MEMBER, 100)
    expect(book.size).toBe(1 + 8 + 8 + 20)
  })

  test('ranks peers that were ever dialled, then those that stayed, above newer visitors', () => {
    const book = new PeerBook(memoryDatabase())
    book.remember('dialled', ADDRESSES, { ...STRANGER, wasDialled: true }, 1)
    book.remember('dialled', ['/ip4/192.0.2.2/tcp/1'], STRANGER, 2)
    book.remember('stayed', ADDRESSES, STRANGER, 3)
    book.credit('stayed', 3_600_000)
    for (let nth = 0; nth < 64; nth++) {
      book.remember(`p${nth}`, ADDRESSES, STRANGER, nth + 4)
      book.credit(`p${nth}`, 1_000)
    }
    expect(book.recent(3).map(({ peerId }) => peerId)).toEqual(['dialled', 'stayed', 'p63'])
  })

  test('keeps the newest thousand at most, and nobody without an address', () => {
    const book = new PeerBook(memoryDatabase())
    book.remember('nowhere', [], STRANGER, 1)
    for (let number = 0; number < 1_200; number++)
      book.remember(`p${number}`, ['/ip4/192.0.2.1/tcp/1'], { ...STRANGER, group: `range ${number}` }, number + 1)
    expect(book.size).toBeGreaterThan(900)
    expect(book.size).toBeLessThanOrEqual(1_000)
    expect(book.recent(1_000).at(-1)?.peerId).toBe(`p${1_200 - book.size}`)
  })
})
