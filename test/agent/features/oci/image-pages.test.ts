/** `agent image ls` follows the local API's pages, and `agent image history` shows whatever peers have claimed. */
import { expect, it } from 'vitest'
import { listPages } from '../../../../agent/features/oci/commands/image.ts'
import { Images, type ImagesDeps } from '../../../../agent/features/oci/images.ts'
import type { ImageView } from '../../../../agent/features/oci/schemas.ts'

it('shows a move whose time is beyond the range of dates', () => {
  const tags = { callOf: () => 'app', history: () => [{ moved: Number.MAX_SAFE_INTEGER }] }
  const registry = { places: { locate: () => ({ space: 'home' }) }, network: () => ({ tags }) }
  const images = new Images({ registry, nameOf: () => null } as unknown as ImagesDeps)
  expect(images.history('home/app:1', 1).moves[0]?.moved).toMatch(/^9999-/)
})

it('lists more images than the agent returns at once', async () => {
  const all = Array.from({ length: 2_500 }, (_, nth) => ({ name: `home/app:${nth}` }) as ImageView)
  const list = (wanted: number) =>
    listPages(wanted, async ({ limit, after = '0' }) => {
      expect(Number(limit)).toBeLessThanOrEqual(1_000)
      const end = Number(after) + Number(limit)
      const truncated = end < all.length
      return { images: all.slice(Number(after), end), truncated, ...(truncated && { next: String(end) }) }
    })
  expect(await list(1_200)).toMatchObject({ images: { length: 1_200 }, truncated: true })
  expect(await list(5_000)).toEqual({ images: all, truncated: false })
})
