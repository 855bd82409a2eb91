/** The dashboard of a machine in no closed network lists what strangers publish. */
import { expect, it } from 'vitest'
import { fileCid } from '../../../protocols/artifact/artifact.ts'
import { RealAgent } from '../../support/agents.ts'
import { Dashboard, launchBrowser } from '../../support/browser.ts'
import { EvilPeer } from '../../support/evil-peer.ts'
import { needs } from '../../support/needs.ts'

it('asks a stranger for nothing but what the user pins, and says whose that is', needs('chromium'), async () => {
  await using agent = await RealAgent.start({ name: 'alone' })
  await using stranger = await EvilPeer.start({ bootstrap: await agent.address() })
  const [, wanted] = ['decoy', 'wanted'].map((name) => {
    const digest = stranger.hold(Buffer.from(name))
    stranger.announce(name, { type: 'file', cid: fileCid(digest), sizeBytes: name.length, description: '' })
    return digest
  })
  await expect.poll(async () => (await agent.status()).artifacts.known).toBe(2)
  await using browser = await launchBrowser()
  await using dashboard = await Dashboard.open(browser, agent)
  await dashboard.shows('from a stranger', dashboard.block('Shared'))
  await dashboard.press('decoy')
  await dashboard.shows(/by a stranger \(12D3/, dashboard.dialog)
  await dashboard.page.keyboard.press('Escape')
  await dashboard.press(/^Pin.*wanted/)
  await dashboard.shows(/keeps a copy of wanted, from a stranger/)
  expect([...stranger.asked.keys()]).toEqual([wanted])
})
