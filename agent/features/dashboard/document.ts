/** The page as one HTML document. Its content security policy names the script and the style by their hashes, and allows nothing else. */
import { createHash } from 'node:crypto'
import type { IncomingMessage, ServerResponse } from 'node:http'
import { gzipSync } from 'node:zlib'
import { script, style } from './assets.ts'

const ICON = `data:image/svg+xml,${encodeURIComponent(
  '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16" fill="#1a7f5a" stroke="#1a7f5a"><path fill="none" d="M3 4h10l-5 9z"/><circle cx="3" cy="4" r="2"/><circle cx="13" cy="4" r="2"/><circle cx="8" cy="13" r="2"/></svg>',
)}`

const HTML = Buffer.from(`<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>undernet</title>
<link rel="icon" href="${ICON}">
<style>${style}</style>
<body>
<noscript>The dashboard needs JavaScript. In a terminal, <code>agent top</code> shows the same.</noscript>
<script type="module">${script}</script>
`)
const COMPRESSED = gzipSync(HTML)

const POLICY = [
  "default-src 'none'",
  `script-src ${sourceOf(script)}`,
  `style-src ${sourceOf(style)}`,
  "connect-src 'self'",
  'img-src data:',
  "base-uri 'none'",
  "form-action 'none'",
  "frame-ancestors 'none'",
  "require-trusted-types-for 'script'",
].join('; ')

export function sendDocument({ headers }: IncomingMessage, response: ServerResponse): void {
  const isCompressed = /\bgzip\b/.test(headers['accept-encoding'] ?? '')
  response.writeHead(200, {
    'content-type': 'text/html; charset=utf-8',
    'content-security-policy': POLICY,
    'referrer-policy': 'no-referrer',
    ...(isCompressed && { 'content-encoding': 'gzip' }),
  })
  response.end(isCompressed ? COMPRESSED : HTML)
}

function sourceOf(text: string): string {
  return `'sha256-${createHash('sha256').update(text).digest('base64')}'`
}
