/** Whatever a command prints, nothing but text and styles reaches the terminal. */
import { mkdtempDisposable, open } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { PassThrough } from 'node:stream'
import { expect, it } from 'vitest'
import { Terminal } from '../../../../agent/tools/cli/terminal.ts'

it('drops control characters, and keeps line breaks, tabs and colours', () => {
  const out = new PassThrough()
  new Terminal(out, out).print('\x1b]0;title\x07\r\u202e\x9b2J\x1b[8m', '\t\x1b[31mred\x1b[39m')
  expect(String(out.read())).toBe(']0;title2J[8m\n\t\x1b[31mred\x1b[39m\n')
})

it('does so when it redraws the screen, too', async () => {
  const out = new PassThrough()
  await new Terminal(out, out).redraw(['\x1b]0;title\x07', '\x1b[31mred'])
  expect(String(out.read())).toBe('\x1b[H\x1b[K]0;title\r\n\x1b[K\x1b[31mred\x1b[J')
})

it('knows whether other users may read the file that it writes to', async () => {
  await using directory = await mkdtempDisposable(`${tmpdir()}/undernet-terminal-`)
  await using file = await open(`${directory.path}/token`, 'w', 0o640)
  const terminal = new Terminal(Object.assign(new PassThrough(), { fd: file.fd }))
  expect(terminal.isPublicFile).toBe(false)
  await file.chmod(0o644)
  expect(terminal.isPublicFile).toBe(true)
})
