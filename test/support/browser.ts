/** A real Chromium for the dashboard, with an accessibility check and screenshots. */
import { chmodSync, mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import axe from 'axe-core'
import { type Browser, type BrowserContextOptions, chromium, type Locator, type Page } from 'playwright-core'
import type { RealAgent } from './agents.ts'
import { SOON_MS_MAX } from './waiting.ts'

/** Kept after the run, for people to look at. */
const SCREENSHOTS = join(import.meta.dirname, '../screenshots')
const CHROMIUM = '/usr/bin/chromium'

type Violation = { id: string; nodes: { html: string; failureSummary: string }[] }

/** `within` runs it in a network namespace, by a script at that path. */
export function launchBrowser(within?: { namespace: string; script: string }): Promise<Browser> {
  if (within !== undefined) {
    writeFileSync(within.script, `#!/bin/sh\nexec ip netns exec ${within.namespace} ${CHROMIUM} "$@"\n`)
    chmodSync(within.script, 0o755)
  }
  return chromium.launch({ executablePath: within?.script ?? CHROMIUM, args: ['--disable-gpu'] })
}

export class Dashboard implements AsyncDisposable {
  readonly page: Page
  /** Uncaught errors, violations of the content security policy, and requests to other origins. */
  readonly faults: string[] = []

  private constructor(page: Page) {
    this.page = page
    page.setDefaultTimeout(SOON_MS_MAX)
    page.on('pageerror', (error) => this.faults.push(error.stack ?? error.message))
    page.on('console', (line) => /Content.Security|Trusted/.test(line.text()) && this.faults.push(line.text()))
    page.on('request', (request) => {
      const { origin } = new URL(request.url())
      if (!request.isNavigationRequest() && origin !== new URL(page.url()).origin) this.faults.push(request.url())
    })
  }

  /** Opens a URL, or the link that `agent dashboard` prints, in a browser profile of its own. */
  static async open(browser: Browser, at: RealAgent | string, options: BrowserContextOptions = {}): Promise<Dashboard> {
    const dashboard = new Dashboard(
      await (await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options })).newPage(),
    )
    await dashboard.page.goto(typeof at === 'string' ? at : (await at.json<{ url: string }>('dashboard')).url)
    return dashboard
  }

  get dialog(): Locator {
    return this.page.getByRole('dialog')
  }

  block(title: string): Locator {
    return this.page.getByRole('region', { name: title, exact: true })
  }

  /** In the dialog, if one is open. */
  async press(name: string | RegExp): Promise<void> {
    const scope = (await this.dialog.isVisible()) ? this.dialog : this.page
    await scope.getByRole('button', { name, exact: true }).click()
  }

  async shows(text: string | RegExp, within: Locator | Page = this.page): Promise<void> {
    await within.getByText(text).first().waitFor()
  }

  /** What axe-core finds, in light and in dark, and whatever sticks out of the screen. */
  async problems(): Promise<string[]> {
    const { page } = this
    if (await page.evaluate('typeof axe === "undefined"')) await page.evaluate(axe.source)
    const wasDark = await page.evaluate<boolean>('matchMedia("(prefers-color-scheme: dark)").matches')
    const found: Violation[] = []
    // Only colours differ between the two.
    for (const [isDark, rules] of [
      [!wasDark, '{ runOnly: ["color-contrast"] }'],
      [wasDark, '{}'],
    ] as const) {
      await page.emulateMedia({ colorScheme: isDark ? 'dark' : 'light' })
      const scope = 'document.querySelector("dialog[open]") ?? document'
      found.push(...(await page.evaluate<Violation[]>(`axe.run(${scope}, ${rules}).then((all) => all.violations)`)))
    }
    const wide = await page.evaluate<string[]>(
      '[...document.querySelectorAll("html, .card, dialog[open]")].filter((one) => one.scrollWidth > one.clientWidth).map((one) => "too wide: " + one.innerText.slice(0, 40))',
    )
    return [
      ...wide,
      ...found.flatMap(({ id, nodes }) => nodes.map((one) => `${id}: ${one.html}: ${one.failureSummary}`)),
    ]
  }

  screenshot(name: string, fullPage = true): Promise<Buffer> {
    mkdirSync(SCREENSHOTS, { recursive: true })
    return this.page.screenshot({ path: join(SCREENSHOTS, `${name}.png`), fullPage })
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.page.context().close()
  }
}
