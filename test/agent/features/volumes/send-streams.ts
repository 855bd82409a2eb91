/** Writes `btrfs send` streams by hand, with valid checksums, as a hostile member could. */
export const MAGIC = Buffer.from('btrfs-stream\0\x01\0\0\0', 'latin1')

export type Field = readonly [number, string | bigint | Uint8Array]

export function command(type: number, ...fields: Field[]): Buffer {
  const body = fields.flatMap(([field, value]) => {
    const bytes = typeof value === 'bigint' ? Buffer.from(BigUint64Array.of(value).buffer) : Buffer.from(value)
    return [Buffer.from(Uint16Array.of(field, bytes.length).buffer), bytes]
  })
  const whole = Buffer.concat([Buffer.alloc(10), ...body])
  whole.writeUInt32LE(whole.length - 10)
  whole.writeUInt16LE(type, 4)
  let crc = 0
  for (const byte of whole) {
    crc ^= byte
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0)
  }
  whole.writeInt32LE(crc, 6)
  return whole
}

export const uuidOf = (byte: number) => Buffer.alloc(16, byte)
export const END = command(21)

export const commands = {
  subvolume: (name: string, uuid: Buffer) => command(1, [15, name], [1, uuid], [2, 1n]),
  snapshot: (name: string, uuid: Buffer, parent: Buffer) =>
    command(2, [15, name], [1, uuid], [2, 1n], [20, parent], [21, 1n]),
  file: (path: string) => command(3, [15, path], [3, 300n]),
  node: (path: string, mode: bigint, device: bigint) => command(5, [15, path], [3, 300n], [5, mode], [8, device]),
  fifo: (path: string) => command(6, [15, path], [3, 300n]),
  symlink: (path: string, target: string) => command(8, [15, path], [3, 300n], [17, target]),
  rename: (path: string, to: string) => command(9, [15, path], [16, to]),
  link: (path: string, target: string) => command(10, [15, path], [17, target]),
  write: (path: string, data: string | Uint8Array) => command(15, [15, path], [18, 0n], [19, data]),
  clone: (path: string, source: Buffer, from: string) =>
    command(16, [15, path], [18, 0n], [24, 0n], [20, source], [21, 1n], [22, from], [23, 0n]),
  chmod: (path: string, mode: bigint) => command(18, [15, path], [5, mode]),
}
