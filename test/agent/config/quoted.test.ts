/** Errors about settings go to the journal and into bug reports, so they must not repeat secrets. */
import { expect, it } from 'vitest'
import { quoted, quotedOption } from '../../../agent/config/values.ts'

it.each([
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
