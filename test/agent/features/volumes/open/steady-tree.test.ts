/** The ids of paths in an open volume. */
import { hash } from 'node:crypto'
import { expect, it } from 'vitest'
import { idOf } from '../../../../../agent/features/volumes/open/steady-tree.ts'

it('tells paths apart whose hashes were made to begin alike', () => {
  const paths = ['DHLJJEHPLHFNBDFH', 'KDJDDFKGFFHILMCI']
  expect(new Set(paths.map((path) => hash('sha256', path).slice(0, 16))).size).toBe(1)
  expect(new Set([...paths, ...paths].map(idOf)).size).toBe(2)
})
