/** Tokens as they arrive from a chat, a mail or a terminal. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { pastedTokens } from '../../../../agent/features/network-admin/pasted-tokens.ts'

it('finds a token whatever surrounds it and wherever it is wrapped', async () => {
  const letters = fc.string({ unit: fc.constantFrom(...'abcnuxyz234567'.split('')), minLength: 20, maxLength: 90 })
  const lead = fc.constantFrom(
    '',
    '\uFEFF',
    '> ',
    '$ agent join ',
    'anna@nas:~$ sudo agent join ',
    '[anna@nas ~]$ agent join ',
    'root@nas:~# agent join ',
    '```sh\n',
    '# for web1\r\n',
  )
  const quotes = fc.constantFrom(['', ''], ['"', '"'], ["'", "'"], ['`', '`'], ['“', '”'])
  const wrap = fc.constantFrom('', '\n', '\r\n', '\r', ' ', '\n> ', ' \\\n  ', '\n\n', '\u200b')
  const tail = fc.constantFrom('', '\n', '.', ' # for web1', '#web1', '\n```\n')
  const property = fc.property(letters, lead, quotes, wrap, tail, (body, before, [open, close], gap, after) => {
    const text = `${before}${open}un1${body.match(/.{1,17}/g)?.join(gap)}${close}${after}`
    expect(pastedTokens(text)).toMatchObject([{ token: `un1${body}`, networkName: undefined }])
  })
  await fc.assert(property, { seed: 88, numRuns: 500 })
})

it('keeps tokens apart, with their names and lines, and leaves one that is commented out', () => {
  expect(pastedTokens('un1a\nb\n# un1c\n#agent join un1c\nwork = "un1d"')).toEqual([
    { line: 1, token: 'un1ab' },
    { line: 5, token: 'un1d', networkName: 'work' },
  ])
})

it.each([
  ['work: un1secret', 'is not a token'],
  ['agent join un1secret --as web1', 'only a comment may follow'],
  ['u\0n\0', 'save the file as UTF-8'],
])('says what is wrong with %j, without repeating it', (text, cause) => {
  const found = pastedTokens(text)
  expect(found).toEqual([{ line: 1, fault: expect.stringContaining(cause) }])
  expect(JSON.stringify(found)).not.toContain('secret')
})
