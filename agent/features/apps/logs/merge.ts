/** Merges logs by time. The command line uses it too, so it imports nothing. */

/** Of a time as `2026-12-24T14:00:05.123456789Z`. Such times are compared as text. */
export const TIME_LENGTH = 30

/** Each source keeps its own order, and has one batch in memory at a time. Of lines with the same time, those of the earlier source come first. */
export async function* mergeByTime<Line extends { time: string }>(
  sources: readonly AsyncIterable<Line[]>[],
): AsyncGenerator<Line[]> {
  const heads = sources.map((source) => ({ batches: source[Symbol.asyncIterator](), lines: [] as Line[], at: 0 }))
  const refill = async (head: (typeof heads)[number]) => {
    while (head.at === head.lines.length) {
      const next = await head.batches.next()
      if (next.done) return
      ;[head.lines, head.at] = [next.value, 0]
    }
  }
  for (;;) {
    await Promise.all(heads.map(refill))
    const open = heads.filter(({ lines, at }) => at < lines.length)
    if (open.length === 0) return
    const timeOf = ({ lines, at }: (typeof heads)[number]) => (lines[at] as Line).time
    const merged: Line[] = []
    for (let isDry = false; !isDry;) {
      const first = open.reduce((best, one) => (timeOf(one) < timeOf(best) ? one : best))
      merged.push(first.lines[first.at++] as Line)
      isDry = first.at === first.lines.length
    }
    yield merged
  }
}
