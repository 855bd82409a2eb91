/**
 * Keeps a peer from making us read certificates. Node lets OpenSSL finish checking a chain that it already distrusts, and comparing names with
 * name constraints is quadratic: the 100 KiB that OpenSSL accepts blocked a thread for seven seconds.
 */
import type { SecureContext, SecureContextOptions } from 'node:tls'
import { inspect } from 'node:util'

/** From openssl/ssl.h. */
const SSL_CTRL_SET_MAX_CERT_LIST = 51

const control = await import('koffi')
  .then(({ default: koffi }) =>
    koffi.load(null).func('long SSL_CTX_ctrl(void *context, int what, long value, void *more)'),
  )
  .catch(() => undefined)

/** A client's context whose handshakes fail on any certificate. Node has no option for that, so without koffi they are read first. */
export function contextWithoutCertificates(options: SecureContextOptions): SecureContext {
  const secureContext = process.getBuiltinModule('node:tls').createSecureContext(options)
  // `_external` is how Node hands its SSL_CTX to add-ons. koffi needs the address.
  const address = /^\[External: ([0-9a-f]+)\]$/.exec(inspect(secureContext.context._external))?.[1]
  if (address !== undefined) control?.(BigInt(`0x${address}`), SSL_CTRL_SET_MAX_CERT_LIST, 0, null)
  return secureContext
}
