/** Errors about settings go to the journal and into bug reports, so they must not repeat secrets. */

import { expect, it } from 'vitest'
import { loadConfig } from '../../../../agent/features.ts'
import { list, quoted, quotedOption, text } from '../../../../agent/tools/config/values.ts'

it.each([
  'S3CRET',
  'UN1S3CRETS3CRETS3CRETS3CRET',
  '/health/S3CRET',
  '/dns/a.example/S3CRET',
  'admin:S3CRET@10.0.0.1:80',
  'https://admin:S3"CRET/S3CRET@cache.example',
  '//admin:S3CRET@cache.example',
  '127.0.0.1:80/health/S3CRET',
  '127.0.0.1:80&check=http:/S3CRET',
  'cache.example?S3CRET',
  'https://cache.example#S3CRET',
  'https://cache.example/a@S3CRET',
  `key-1:S3CRET/${'a'.repeat(79)}==`,
])('leaves the secret out of %s', (text) => {
  expect(quoted(text) + quoted([{ [text]: text }]) + quotedOption(text)).not.toContain('S3CRET')
})

it.each(['/ip4/0.0.0.0/tpc/7477', '127.77.0.0/33', 'https://cache.example', 'maybe', 7])('shows %s whole', (value) => {
  expect(quoted(value)).toBe(JSON.stringify(value))
})

it.each([
  { bootstrap: 'bob:hunter@node.example:7477' },
  { bootstrap: 'un1abcdefgh-hunterop-qrstuvwx-yzabcdef' },
  { services: 'db=postgres://bob:a?hunter=b@db:5432' },
  { services: 'postgres://bob:hunter==@db:5432' },
  { services: 'db=postgres://bob:hunter,x@db:5432' },
])('refuses %j without repeating the secret', (flags) => {
  expect(() => loadConfig({ flags, env: {} })).toThrow(/^--(?!.*hunter)/s)
})

it('shows nothing of a table', () => {
  expect(quoted({ password: 'hunter' })).toBe('a table')
})

it('says which entry of a list is wrong, since its value may be hidden', () => {
  expect(() => list(text(/^a$/, 'an a')).read(['a', 'b;c'], '/')).toThrow('(entry 2)')
})
