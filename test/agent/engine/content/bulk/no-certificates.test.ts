/** The limit is set through an internal of Node, so an upgrade could end it unnoticed. */
import { execFileSync } from 'node:child_process'
import { once } from 'node:events'
import type { AddressInfo } from 'node:net'
import { connect, createServer } from 'node:tls'
import { expect, it } from 'vitest'
import { contextWithoutCertificates } from '../../../../../agent/engine/content/bulk/no-certificates.ts'
import { needs } from '../../../../support/needs.ts'

it('refuses a certificate before reading it', needs('openssl'), async () => {
  const words = 'req -x509 -newkey ed25519 -nodes -keyout - -subj /CN=peer'
  const pem = execFileSync('openssl', words.split(' '), { encoding: 'utf8', stdio: 'pipe' })
  await using server = createServer({ key: pem, cert: pem }).listen(0, '127.0.0.1')
  await once(server, 'listening')
  const { port } = server.address() as AddressInfo
  const socket = connect({ host: '127.0.0.1', port, secureContext: contextWithoutCertificates({ ca: [] }) })
  await expect(once(socket, 'secureConnect')).rejects.toThrow('excessive message size')
})
