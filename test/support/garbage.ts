/** For tests of what stays in memory. */
import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'

setFlagsFromString('--expose-gc')
const collect = runInNewContext('gc') as () => void

export function isCollected(object: WeakRef<object>): boolean {
  collect()
  return object.deref() === undefined
}

export function liveHeapBytes(): number {
  collect()
  return process.memoryUsage().heapUsed
}
