/** Ends a test run with one list of what the machine lacks: see needs.ts. */
import type { Reporter } from 'vitest/node'
import { describeMissing, type Need } from './needs.ts'

export const needsReporter: Reporter = {
  onTestRunEnd(modules) {
    const skipped = new Map<Need, number>()
    for (const test of modules.flatMap((module) => [...module.children.allTests('skipped')])) {
      for (const [key, need] of Object.entries(test.meta())) {
        if (key.startsWith('lacks ')) skipped.set(need, (skipped.get(need) ?? 0) + 1)
      }
    }
    if (skipped.size > 0) console.log(describeMissing(skipped))
  },
}
