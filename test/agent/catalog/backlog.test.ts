/** Work that records call for is merged and paced. */
import { expect, it } from 'vitest'
import { Backlog } from '../../../agent/catalog/chore.ts'

it('runs repeated work once, later, and again if it is asked for while it runs', async () => {
  using backlog = new Backlog(false)
  const done: string[] = []
  for (let nth = 0; nth < 1_000; nth++) backlog.add('a', () => done.push('a'))
  backlog.add('b', () => backlog.add('b', () => done.push('b')))
  expect(done).toEqual([])
  await expect.poll(() => done).toEqual(['a', 'b'])
})
