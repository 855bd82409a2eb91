/** Why a name has no listener on a port, in words for the user. */
import { AgentError, reasonOf } from '../../../base/error.ts'
import { MOVES_MAX } from './port-history.ts'

export type Fault = { port: number; code: 'used' | 'privileged' | 'moved' | 'failed'; reason: string }

export function ownAppFault(name: string, port: number): Fault {
  const reason = `port ${port} of ${name} is left to the program that offers the same service on this machine, which may listen on all addresses`
  return { port, code: 'used', reason }
}

export function movedFault(name: string, port: number, node: string): Fault {
  const reason = `port ${port} of ${name} was not opened: ${node} has moved the service across more than ${MOVES_MAX} ports within an hour`
  return { port, code: 'moved', reason }
}

export function faultOf(name: string, port: number, isUdp: boolean, error: unknown): Fault {
  const { code } = error as NodeJS.ErrnoException
  if (code === 'EADDRINUSE') {
    const reason = `port ${port} of ${name} is used by another program on this machine, probably on all addresses`
    return { port, code: 'used', reason }
  }
  if (code === 'EACCES' && isUdp)
    return { port, code: 'failed', reason: `port ${port} of ${name} is below 1024, where names answer only over TCP` }
  if (code === 'EACCES') {
    const reason = `port ${port} of ${name} is below 1024, and this user is not allowed to bind it`
    return { port, code: 'privileged', reason }
  }
  if (error instanceof AgentError || code === undefined) throw error
  return bindFault(name, port, error)
}

export function bindFault(name: string, port: number, error: unknown): Fault {
  return { port, code: 'failed', reason: `port ${port} of ${name} cannot be bound: ${reasonOf(error)}` }
}
