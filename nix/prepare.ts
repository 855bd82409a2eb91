/**
 * Lets `npm install --global git+URL` build the agent.
 *
 * npm prepares its temporary clone with a second `npm install`, which inherits --global. That one installs no development dependencies,
 * and replaces the directory that the package is about to be unpacked into with a link to the clone.
 */
import { mkdirSync, unlinkSync } from 'node:fs'
import { join } from 'node:path'
import manifest from '../package.json' with { type: 'json' }
import { install } from './node-modules.ts'

const { npm_config_global: isGlobal, npm_config_global_prefix: prefix = '', _PACOTE_NO_PREPARE_: clones } = process.env

if (isGlobal === 'true' && clones !== undefined) {
  install(process.cwd(), process.arch)
  const target = join(prefix, 'lib', 'node_modules', manifest.name)
  unlinkSync(target)
  mkdirSync(target)
}
