/**
 * Keeps a peer from making us read certificates. Node lets OpenSSL finish checking a chain that it already distrusts, and comparing names with
 * name constraints is quadratic: the 100 KiB that OpenSSL accepts blocked a thread for seven seconds.
 */

import type { SecureContext, SecureContextOptions } from 'node:tls'
import { sslContextAddress } from '../../../base/node-internals.ts'
import { libc } from '../../../linux/libc.ts'

/** From openssl/ssl.h. */
const SSL_CTRL_SET_MAX_CERT_LIST = 51

const control = libc?.declare('long SSL_CTX_ctrl(void *context, int what, long value, void *more)')

/** A client's context whose handshakes fail on any certificate. Node has no option for that, so without koffi they are read first. */
export function contextWithoutCertificates(options: SecureContextOptions): SecureContext {
  const secureContext = process.getBuiltinModule('node:tls').createSecureContext(options)
  control?.(sslContextAddress(secureContext), SSL_CTRL_SET_MAX_CERT_LIST, 0, null)
  return secureContext
}
