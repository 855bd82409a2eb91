/** Stands in for DNS in tests of requests to other servers. */
import dns, { type LookupAddress } from 'node:dns'
import { syncBuiltinESMExports } from 'node:module'
import { vi } from 'vitest'

/** Until disposed, every name resolves to these IPv4 addresses. */
export function resolvingTo(...addresses: string[]): Disposable {
  const stack = new DisposableStack()
  stack.defer(syncBuiltinESMExports)
  const resolve = (_host: string, _options: object, done: (error: null, found: LookupAddress[]) => void) =>
    done(
      null,
      addresses.map((address) => ({ address, family: 4 })),
    )
  stack.use(vi.spyOn(dns, 'lookup').mockImplementation(resolve as typeof dns.lookup))
  syncBuiltinESMExports()
  return stack
}
