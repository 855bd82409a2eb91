/** Whatever a user puts in the place of a settings file, reading it ends. */
import { execFileSync } from 'node:child_process'
import { mkdtempDisposableSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { readSettings } from '../../../../agent/linux/files/read-settings.ts'

it('reads a regular file, and neither a pipe nor a file without end', () => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-settings-'))
  const [file, pipe] = [join(directory.path, 'file'), join(directory.path, 'pipe')]
  const text = 'é'.repeat(20_000)
  writeFileSync(file, text)
  execFileSync('mkfifo', [pipe])
  expect(readSettings(file)).toBe(text)
  for (const path of [pipe, '/proc/self/pagemap', '/dev/zero']) expect(readSettings(path)).toBeUndefined()
})
