/** The size that a publisher states is what users see before they fetch, so content of any other size is refused. */
import { AgentError } from '../../base/error.ts'

/** @throws {AgentError} `corrupt` if a size was stated and differs. */
export function checkSize(what: string, sizeBytes: number, statedBytes: number | undefined): void {
  if (statedBytes === undefined || sizeBytes === statedBytes) return
  throw new AgentError('corrupt', `${what} has ${sizeBytes} bytes, but was published as having ${statedBytes}`, {
    next: 'Nothing was written. Ask its publisher to publish it again.',
  })
}
