/** Parses the Range request header (RFC 9110, section 14). */

export type ByteRange = { offset: number; length: number }

/**
 * The single range requested from a resource of this size. Undefined if there is none or a server may ignore it (multiple ranges, other units). A
 * range that ends before it starts is unsatisfiable.
 */
export function rangeOf(header: string | undefined, sizeBytes: number): ByteRange | 'unsatisfiable' | undefined {
  const match = /^bytes=(\d*)-(\d*)$/.exec(header ?? '')
  const [, from = '', to = ''] = match ?? []
  if (!match || (from === '' && to === '')) return undefined
  if (from === '') {
    const length = Math.min(Number(to), sizeBytes)
    return length === 0 ? 'unsatisfiable' : { offset: sizeBytes - length, length }
  }
  const offset = Number(from)
  if (offset >= sizeBytes || (to !== '' && Number(to) < offset)) return 'unsatisfiable'
  const end = to === '' ? sizeBytes : Math.min(Number(to) + 1, sizeBytes)
  return { offset, length: end - offset }
}
