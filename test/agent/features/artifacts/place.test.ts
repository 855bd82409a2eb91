/** `agent get` does not start to write what cannot fit, and leaves no link in a folder's place. */
import { createHash } from 'node:crypto'
import { mkdirSync, readdirSync, readFileSync, renameSync, statfsSync, symlinkSync, writeFileSync } from 'node:fs'
import { mkdtempDisposable } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, test } from 'vitest'
import { checkRoomForAll, place } from '../../../../agent/features/artifacts/commands/place.ts'
import { layoutNar } from '../../../../protocols/nar/write.ts'
import { soon } from '../../../support/waiting.ts'

const digest = '0'.repeat(64)

test('store paths that fit only one by one are refused together', () => {
  const { bavail, bsize } = statfsSync(tmpdir())
  const parts = ['a', 'b', 'c', 'd'].map((letter) => {
    const path = `/nix/store/${letter.repeat(32)}-p`
    return { digest, kind: 'nar' as const, path, sizeBytes: (bavail * bsize) / 2 }
  })
  const destination = { name: 'app', directory: join(tmpdir(), 'not', 'made', 'yet') }
  checkRoomForAll(parts.slice(0, 1), destination)
  expect(() => checkRoomForAll(parts, destination)).toThrow(/app needs .* is free/)
})

test('an update that cannot fit is not read, and the old file stays', async () => {
  await using directory = await mkdtempDisposable(join(tmpdir(), 'undernet-place-'))
  const path = join(directory.path, 'notes')
  writeFileSync(path, 'old')
  const destination = { name: 'notes', directory: directory.path, update: { earlier: [], onKept: () => undefined } }
  const placing = place({ digest, kind: 'file', sizeBytes: 2 ** 52 }, destination, () => expect.unreachable(), soon())
  await expect(placing).rejects.toMatchObject({ code: 'limit' })
  expect(readFileSync(path, 'utf8')).toBe('old')
})

test('a folder that is only a link is refused, but a store path may be one', async () => {
  await using directory = await mkdtempDisposable(join(tmpdir(), 'undernet-place-'))
  symlinkSync('/root', join(directory.path, 'link'))
  const layout = await layoutNar(join(directory.path, 'link'))
  const open = () => layout.read(0, layout.sizeBytes, soon())
  const nar = Buffer.concat(await Array.fromAsync(open()))
  const part = { digest: createHash('sha256').update(nar).digest('hex'), kind: 'nar', sizeBytes: nar.length } as const
  const destination = { name: 'site', directory: join(directory.path, 'to') }
  await expect(place(part, destination, open, soon())).rejects.toThrow('site is a symbolic link')
  expect(readdirSync(destination.directory)).toEqual([])
  const path = `/nix/store/${'a'.repeat(32)}-p`
  expect(await place({ ...part, path }, destination, open, soon())).toMatchObject({ isNew: true })
})

test.each(['the partial folder', 'the destination'])(
  'a link that replaces %s leads no write or removal',
  async (what) => {
    await using directory = await mkdtempDisposable(join(tmpdir(), 'undernet-place-'))
    const at = (path: string) => join(directory.path, path)
    mkdirSync(at('source'))
    writeFileSync(at('source/planted'), 'x')
    const layout = await layoutNar(at('source'))
    const nar = Buffer.concat(await Array.fromAsync(layout.read(0, layout.sizeBytes, soon())))
    let victim = ''
    async function* swapping() {
      yield nar.subarray(0, nar.indexOf('entry'))
      const [partial = ''] = readdirSync(at('to'))
      victim = at(`victim/${partial}`)
      mkdirSync(join(victim, 'kept'), { recursive: true })
      const swapped = what === 'the destination' ? '' : `/${partial}`
      renameSync(at(`to${swapped}`), at('aside'))
      symlinkSync(at(`victim${swapped}`), at(`to${swapped}`))
      yield nar.subarray(nar.indexOf('entry'))
    }
    const part = { digest, kind: 'nar', sizeBytes: nar.length } as const
    await expect(place(part, { name: 'site', directory: at('to') }, swapping, soon())).rejects.toThrow()
    expect(readdirSync(victim)).toEqual(['kept'])
  },
)
