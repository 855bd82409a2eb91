/** Deadlines and cancellation leave no listener behind. */
import { execFileSync } from 'node:child_process'
import { getEventListeners, once } from 'node:events'
import { expect, it } from 'vitest'
import { stepTimeouts, untilAborted, withTimeout } from '../../../agent/base/abort.ts'

it('stops waiting when the signal fires, or has fired', async () => {
  const controller = new AbortController()
  const waiting = untilAborted(new Promise(() => undefined), controller.signal)
  controller.abort(new Error('stopped'))
  await expect(waiting).rejects.toThrow('stopped')
  await expect(untilAborted(Promise.resolve(1), controller.signal, () => new Error('own'))).rejects.toThrow('own')
})

it('removes its listener when the work ends, well or badly', async () => {
  const { signal } = new AbortController()
  expect(await untilAborted(Promise.resolve(1), signal)).toBe(1)
  await expect(untilAborted(Promise.reject(new Error('failed')), signal)).rejects.toThrow('failed')
  expect(getEventListeners(signal, 'abort')).toEqual([])
})

it('times out, unless another signal fires first', async () => {
  const late = withTimeout(1, new AbortController().signal)
  await once(late, 'abort')
  expect(late.reason).toMatchObject({ name: 'TimeoutError' })
  expect(withTimeout(60_000, AbortSignal.abort('first')).reason).toBe('first')
})

it('frees a deadline that was combined with another signal', () => {
  const script = `
    import { withTimeout } from '${new URL('../../../agent/base/abort.ts', import.meta.url).href}'
    const deadline = new WeakRef(withTimeout(60_000))
    AbortSignal.any([deadline.deref()])
    setImmediate(() => {
      gc()
      process.stdout.write(typeof deadline.deref())
    })`
  expect(String(execFileSync(process.execPath, ['--expose-gc', '--input-type=module', '-e', script]))).toBe('undefined')
})

it('times out only the latest step, and stops it with its parent', async () => {
  const parent = new AbortController()
  const [next, unused] = [stepTimeouts(1, parent.signal), stepTimeouts(1, parent.signal)]
  const earlier = [unused(), next()]
  unused[Symbol.dispose]()
  await once(next(), 'abort')
  expect(earlier.map(({ aborted }) => aborted)).toEqual([false, false])
  expect(getEventListeners(parent.signal, 'abort')).toHaveLength(1)
  const last = next()
  parent.abort('stopped')
  expect([last.reason, next().reason]).toEqual(['stopped', 'stopped'])
})
