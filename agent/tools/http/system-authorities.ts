/** Node trusts only the certificate authorities that it was built with. Owners add theirs to the system, where curl and Podman find them. */

let isTrusted = false

/** Call before a TLS connection that checks its server by name. The first call takes about 0.1 s. */
export function trustSystemAuthorities(): void {
  if (isTrusted) return
  isTrusted = true
  const { getCACertificates, setDefaultCACertificates } = process.getBuiltinModule('node:tls')
  setDefaultCACertificates([...getCACertificates('default'), ...getCACertificates('system')])
}
