/** Who is told of whom: those who asked for the same blob in the same network a short while ago, and nobody else. */
import { expect, test } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { Requesters } from '../../../../../agent/engine/content/serve/requesters.ts'

test('who asks is told who asked before, the latest first, and not of himself', () => {
  const requesters = new Requesters(() => 0)
  expect(requesters.add('a', 'blob', 'net')).toEqual([])
  expect(requesters.add('b', 'blob', 'net')).toEqual(['a'])
  expect(requesters.add('c', 'blob', 'net')).toEqual(['b', 'a'])
  expect(requesters.add('a', 'blob', 'net')).toEqual(['c', 'b'])
})

test('networks and blobs are apart', () => {
  const requesters = new Requesters(() => 0)
  requesters.add('a', 'blob', 'net')
  expect(requesters.add('b', 'blob', 'other')).toEqual([])
  expect(requesters.add('b', 'other', 'net')).toEqual([])
})

test('who asked long ago is forgotten, and no more are named than may be', () => {
  let now = 0
  const requesters = new Requesters(() => now)
  requesters.add('old', 'blob', 'net')
  now = 31_000
  expect(requesters.add('a', 'blob', 'net')).toEqual([])
  for (let at = 0; at < 40; at++) requesters.add(`p${at}`, 'blob', 'net')
  expect(requesters.add('b', 'blob', 'net')).toHaveLength(16)
})

test('only so many blobs are remembered', () => {
  const requesters = new Requesters(() => 0)
  requesters.add('a', 'first', 'net')
  for (let at = 0; at < 1_000; at++) requesters.add('a', `blob-${at}`, 'net')
  expect(requesters.add('b', 'first', 'net')).toEqual([])
  expect(requesters.add('b', 'blob-999', 'net')).toEqual(['a'])
})

test("strangers' requests do not displace those of members", () => {
  const requesters = new Requesters(() => 0)
  requesters.add('a', 'first', 'net')
  for (let at = 0; at < 1_000; at++) requesters.add('stranger', `blob-${at}`, OPEN_NETWORK_ID)
  expect(requesters.add('b', 'first', 'net')).toEqual(['a'])
})
