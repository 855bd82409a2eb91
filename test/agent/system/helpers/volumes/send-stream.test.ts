/** The checks on what the agent sends to the root helper: streams of `btrfs send`, and calls. */
import { posix } from 'node:path'
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { formatCall, parseCall } from '../../../../../agent/system/helpers/volumes/calls.ts'
import { checkSendStream } from '../../../../../agent/system/helpers/volumes/send-stream.ts'
import { command, commands, END, MAGIC, uuidOf } from '../../../features/volumes/send-streams.ts'

const [own, parent, sibling] = [uuidOf(1), uuidOf(2), uuidOf(3)]
const expected = { name: 'n', parentUuid: parent.toString('hex'), takenUuids: new Set([sibling.toString('hex')]) }
const start = commands.snapshot('n', own, parent)
const whole = (...changes: Buffer[]) => Buffer.concat([MAGIC, start, ...changes, END])
const good = whole(
  commands.file('a/..b'),
  commands.write('a/..b', 'text'),
  commands.symlink('s', '/etc/../passwd'),
  commands.clone('c', parent, 'old'),
  commands.clone('c', own, 'a/..b'),
  commands.node('disk', 0o60600n, 0x800n),
  commands.chmod('', 0o4755n),
)

/** What reaches btrfs, and the code of the refusal. */
async function check(stream: Buffer, chunkBytes = stream.length): Promise<{ passed: Buffer; code?: unknown }> {
  async function* chunks() {
    for (let at = 0; at < stream.length; at += chunkBytes) yield stream.subarray(at, at + chunkBytes)
  }
  const passed: Buffer[] = []
  try {
    for await (const bytes of checkSendStream(chunks(), expected)) passed.push(bytes)
    return { passed: Buffer.concat(passed) }
  } catch (error) {
    return { passed: Buffer.concat(passed), code: (error as { code: unknown }).code }
  }
}

describe('checkSendStream', () => {
  it('passes a good stream unchanged, however it is split, and no part of it', () =>
    fc.assert(
      fc.property(fc.integer({ min: 1, max: 200 }), fc.nat(good.length - 1), async (chunkBytes, cut) => {
        expect(await check(good, chunkBytes)).toEqual({ passed: good })
        expect((await check(good.subarray(0, cut), chunkBytes)).code).toBe('corrupt')
      }),
    ))

  it.each<[string, Buffer]>([
    ['another name', Buffer.concat([MAGIC, commands.snapshot('../n', own, parent), END])],
    ['another parent', Buffer.concat([MAGIC, commands.snapshot('n', own, sibling), END])],
    ['no parent', Buffer.concat([MAGIC, commands.subvolume('n', own), END])],
    ["another snapshot's UUID", Buffer.concat([MAGIC, commands.snapshot('n', sibling, parent), END])],
    ['a second subvolume', whole(start)],
    ['a second stream', Buffer.concat([good, good])],
    ['version 2', Buffer.from(good).fill(2, 13, 14)],
    ['a clone from another snapshot', whole(commands.clone('c', sibling, 'old'))],
    ['a field given twice', whole(command(3, [15, '../x'], [15, 'x']))],
    ['a rename of the root', whole(commands.rename('', 'x'))],
    ['an unknown command', whole(command(23, [15, 'x']))],
    ['a command of 4 GB', Buffer.concat([MAGIC, start, Buffer.alloc(10, 0xff)])],
  ])('refuses %s', async (_, stream) => {
    expect((await check(stream)).code).toBe('corrupt')
  })

  it('passes exactly the paths that are plain and lead down, in every place', () => {
    const paths = fc.array(fc.constantFrom('a', '.', '..', '/', '/', '\0'), { maxLength: 6 }).map((all) => all.join(''))
    const places = fc.constantFrom<(path: string) => Buffer>(
      commands.file,
      (path) => commands.rename('a', path),
      (path) => commands.link('a', path),
      (path) => commands.clone('a', parent, path),
    )
    return fc.assert(
      fc.property(paths, places, async (path, place) => {
        const isPlain = posix.resolve('/root', path) === `/root/${path}` && !path.includes('\0')
        const { passed, code } = await check(whole(place(path)), 7)
        expect([code, passed.includes(place(path))]).toEqual([isPlain ? undefined : 'corrupt', isPlain])
      }),
      { numRuns: 500 },
    )
  })

  it('passes or refuses a damaged stream, but never crashes or invents bytes', () =>
    fc.assert(
      fc.property(fc.array(fc.tuple(fc.nat(good.length - 1), fc.nat(255)), { maxLength: 4 }), async (changes) => {
        const damaged = Buffer.from(good)
        for (const [at, byte] of changes) damaged[at] = byte
        const { passed, code = 'corrupt' } = await check(damaged, 50)
        expect([code, passed.equals(damaged.subarray(0, passed.length))]).toEqual(['corrupt', true])
      }),
      { numRuns: 500 },
    ))
})

describe('parseCall', () => {
  const call = { verb: 'stat', id: 'a'.repeat(32), snapshot: `${'b'.repeat(16)}-1`, path: ['\xff %'] } as const
  const parse = (value: unknown) => () => parseCall(`/${encodeURIComponent(JSON.stringify(value))}`)

  it('reads what the client writes', () => {
    expect(parseCall(formatCall(call))).toEqual(call)
  })

  it.each([
    { verb: 'constructor' },
    { id: `${call.id}\n` },
    { id: [call.id] },
    { snapshot: '../live' },
    { path: ['..'] },
    { path: ['a/b'] },
    // As latin1, these would be two dots.
    { path: ['\u012e\u012e'] },
    { directory: '/' },
  ])('refuses %j', (change) => {
    expect(parse({ ...call, ...change })).toThrow('refused a call')
  })

  it('empties a volume only if the call says so, not if it lacks the snapshot', () => {
    const checkOut = { verb: 'checkOut', id: call.id }
    expect(parse({ ...checkOut, from: null })()).toEqual({ ...checkOut, from: null })
    expect(parse(checkOut)).toThrow('an invalid from')
  })

  it('refuses anything else', () =>
    fc.assert(
      fc.property(fc.jsonValue(), (value) => {
        expect(parse(value)).toThrow('refused a call')
      }),
    ))
})
