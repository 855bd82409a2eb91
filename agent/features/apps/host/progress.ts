/** Reports a long transfer as steps of a deployment, which are printed line by line and so must be few. */
import { showSize } from '../../../tools/cli/measures.ts'

export const PROGRESS_MS = 5_000

export function progressSteps(step: (text: string) => void, verb: string) {
  let lastMs = performance.now()
  return (doneBytes: number, totalBytes?: number): void => {
    if (performance.now() - lastMs < PROGRESS_MS) return
    lastMs = performance.now()
    step(`${verb} ${showSize(doneBytes)}${totalBytes === undefined ? '' : ` of ${showSize(totalBytes)}`}`)
  }
}
