/** A project has many services, so each error says which one it is about. */
import { AgentError } from '../../../base/error.ts'
import type { PlannedService } from './plan.ts'

/** For `catch`: throws the error again, with the service's name if the message lacks it. */
export function namingService({ name }: PlannedService): (error: unknown) => never {
  return (error) => {
    if (!(error instanceof AgentError) || error.message.includes(name) || error.code === 'not-running') throw error
    throw new AgentError(error.code, `${name}: ${error.message}`, {
      cause: error,
      ...(error.next && { next: error.next }),
    })
  }
}
