/**
 * The page that a browser gets instead of a service when another site has sent it there. Any page can do that without a click, and some apps act on
 * a GET. The link on this page is a request of the service's own origin, which passes.
 */
import { createHash } from 'node:crypto'

/** The link works once the page has been in front, without a click, for this long. Otherwise a click that was meant for the other site would confirm. */
export const QUIET_MS = 1_000
/** Also passes on the fragment, which browsers do not send, and where some apps keep a key. */
const SCRIPT = `document.links[0].hash = location.hash
let since = performance.now()
onfocus = onpageshow = document.onvisibilitychange = () => { since = performance.now() }
onclick = (event) => {
  if (performance.now() - since < ${QUIET_MS}) event.preventDefault()
  since = performance.now()
}`
const STYLE = `:root { color-scheme: light dark; font: 1rem/1.5 system-ui; max-width: 40em; margin: 15vh auto; padding: 1em; overflow-wrap: anywhere }
a { animation: ${QUIET_MS}ms step-end wait }
@keyframes wait { from { opacity: 0.3 } }`

export const LINK_PAGE_HEADERS = {
  'content-type': 'text/html',
  'content-security-policy': `default-src 'none'; script-src ${sourceOf(SCRIPT)}; style-src ${sourceOf(STYLE)}; frame-ancestors 'none'`,
  'referrer-policy': 'same-origin',
  'cache-control': 'no-store',
}

type Link = { service: string; path: string; href: string; advice: string }

/** All texts are ASCII. */
export function linkPage({ service, path, href, advice }: Link): string {
  return `<!doctype html><meta name="viewport" content="width=device-width"><title>Open ${escaped(service)}?</title><style>${STYLE}</style>
<h1>Open ${escaped(service)}?</h1>
<p>Another site has sent you to this service on your private network. Continue only if you meant to open <code>${escaped(path)}</code>.
<p><a href="${escaped(href)}">Continue</a>
<p><small>${escaped(advice)}</small><script>${SCRIPT}</script>`
}

function escaped(text: string): string {
  return text.replace(/["&<>]/g, (one) => `&#${one.charCodeAt(0)};`)
}

function sourceOf(text: string): string {
  return `'sha256-${createHash('sha256').update(text).digest('base64')}'`
}
