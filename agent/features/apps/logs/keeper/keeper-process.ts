/**
 * The program in the keeper's container: `keeper-process SOCKET STORAGE DIRECTORY`. It calls the methods of store.ts for the agent, and ends when
 * the agent hangs up. Calls and answers are lines of JSON.
 */
import { connect } from 'node:net'
import { createInterface } from 'node:readline'
import { Store } from './store.ts'

export type Call = { id: number; method: keyof Store; input: never }
export type Answer = { id: number; result?: unknown; failure?: string }

const [socket = '', storage = '', directory = ''] = process.argv.slice(2)
const store = new Store(storage, directory)
const agent = connect(socket).once('close', () => process.exit())
// A container's first process ignores signals that it has no handler for.
process.once('SIGTERM', () => process.exit())
const answer = (reply: Answer) => agent.write(`${JSON.stringify(reply)}\n`)
createInterface({ input: agent }).on('line', (line) => {
  const { id, method, input } = JSON.parse(line) as Call
  Promise.try((): unknown => store[method](input)).then(
    (result) => answer({ id, result }),
    (error: Error) => answer({ id, failure: error.message }),
  )
})
