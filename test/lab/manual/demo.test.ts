/** `npm run demo` on a machine whose Nix cannot build. */
import { execFile } from 'node:child_process'
import { promisify } from 'node:util'
import { expect, it } from 'vitest'
import { needs } from '../../support/needs.ts'

it('shares a folder where Nix has no build users, and says why', needs('root', 'nix'), async () => {
  const env = { ...process.env, NIX_REMOTE: 'local', NIX_CONFIG: 'build-users-group = missing' }
  const { stdout } = await promisify(execFile)(process.execPath, ['test/demo/demo.ts'], { env })
  expect(stdout).toMatch(/Nix cannot build here .*missing.*bob gets it.*Done/s)
})
