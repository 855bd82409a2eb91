/** Text that a peer chose is laid out in linear time and space. */
import { expect, test } from 'vitest'
import { adviceIn } from '../../../../agent/base/advice.ts'
import { fields, table, wrap } from '../../../../agent/tools/cli/table.ts'

test('one very wide cell is printed whole, and pads no other row', () => {
  const wide = 'a'.repeat(1_000)
  const rows = [
    [wide, '1'],
    ['bb', '2'],
  ] as const
  expect(table([{ title: 'A' }, { title: 'B' }], rows)).toEqual(['A   B', `${wide}  1`, 'bb  2'])
  expect(fields(rows)).toEqual([`${wide}  1`, 'bb  2'])
})

test('wrapping measures each word, not the whole line again', () => {
  expect(wrap('é 日本 é éé é', 6)).toEqual(['é 日本', 'é éé é'])
  const before = process.threadCpuUsage()
  expect(wrap('é '.repeat(10_000) + ' '.repeat(100_000), Number.POSITIVE_INFINITY)).toHaveLength(1)
  expect(process.threadCpuUsage(before).user).toBeLessThan(1_000_000)
})

test('advice does not repeat a network name that is too long to be real', () => {
  expect(adviceIn('n'.repeat(1_000), '`agent ps`')).toBe('`agent ps`')
})
