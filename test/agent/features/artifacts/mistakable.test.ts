/** Which references count as hashes. */
import { createHash } from 'node:crypto'
import { expect, it } from 'vitest'
import { isDigest, isMistakable } from '../../../../agent/features/artifacts/mistakable.ts'

it.each(['base64', 'base64url'] as const)('takes nearly all hashes and shortened CIDs in %s for hashes', (base) => {
  const digests = Array.from({ length: 2_000 }, (_, nth) => createHash('sha256').update(String(nth)).digest())
  const texts = digests.flatMap((digest) => [
    digest.toString(base).replace('=', ''),
    `u${Buffer.concat([Uint8Array.of(1, 0x55, 0x12, 0x20), digest])
      .toString(base)
      .slice(0, -1)}`,
  ])
  expect(texts.filter((text) => !isDigest(text)).length).toBeLessThan(texts.length / 100)
})

it.each([
  'DeepSeek-R1-Distill-Qwen-32B-Instruct-GGUF-Q4_K_M.gguf',
  'LibreOffice_24.8.4_Linux_x86-64_deb_helppack_en-GB.tar.gz',
  'MyVeryLongApplicationName-release-candidate-for-testers',
  `tool-${'a1'.repeat(20)}.tar.gz`,
])('takes %s for a name', (name) => {
  expect([isMistakable(name), isDigest(`laptop/${name}`)]).toEqual([false, false])
})
