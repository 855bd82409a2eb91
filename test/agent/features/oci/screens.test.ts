/** What people see of images: lists, one of them, what a tag meant, and the lines for programs. */
import { describe, expect, it } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import type { ImageApi } from '../../../../agent/features/oci/api.ts'
import { serve } from '../../tools/api/fake-agent.ts'
import { fakeImages } from '../../tools/api/fake-images.ts'
import { run } from '../../tools/cli/capture.ts'

async function ask(words: string[], replaced: Partial<ImageApi> = {}) {
  await using agent = await serve({ images: fakeImages(replaced) })
  return await run(words, { socket: agent.socket })
}

describe('images', () => {
  it('are listed with platforms, size, who holds them and who signed them', async () => {
    const asked: unknown[] = []
    const list: ImageApi['list'] = (words, limit, network, signal) => {
      asked.push([words, limit, network])
      return fakeImages().list(words, limit, network, signal)
    }
    const { status, out } = await ask(['image', 'ls', 'two', 'words', '-n', '7', '--network', 'home'], { list })
    expect(status).toBe(0)
    expect(asked).toEqual([['two words', 7, 'home']])
    expect(out).toMatch(/^IMAGE +PLATFORMS +SIZE +PUBLISHER +UPDATED +HELD BY +HERE +SIGNED\n/)
    expect(out).toMatch(/home\/team\/app:1 +linux\/amd64, linux\/arm64\/v8 +47\.7 MiB +pear .* 3 +part +ci\.pub/)
    expect(JSON.parse((await ask(['image', 'ls', '--json'])).out)).toMatchObject({
      images: [{ name: 'home/team/app:1' }, {}],
    })
  })

  it('show the name that a stranger chose in quotes', async () => {
    const list: ImageApi['list'] = async (...words) => {
      const { images } = await fakeImages().list(...words)
      return { images: images.map((one) => ({ ...one, network: 'open' })), truncated: false }
    }
    expect((await ask(['image', 'ls'], { list })).out).toContain(' "pear" ')
  })

  it('are said to be missing, with the agent’s own port, or not to match', async () => {
    const none: Partial<ImageApi> = {
      list: async () => ({ images: [], truncated: false }),
      conf: (program) => ({ ...fakeImages().conf(program), url: 'http://127.0.0.1:9000' }),
    }
    expect((await ask(['image', 'ls'], none)).out).toContain('No images yet. Push one: podman push 127.0.0.1:9000/')
    expect((await ask(['image', 'ls', 'nosuch'], none)).out).toMatch(/^No image matches "nosuch"/)
  })

  it('are shown whole, and an answer that is old is marked', async () => {
    const { out } = await ask(['image', 'show', 'home/team/app:1'])
    for (const part of ['linux/arm64/v8', 'version=1', 'verified by ci.pub', 'some of it', 'not connected'])
      expect(out).toContain(part)
    expect((await ask(['image', 'show', 'docker.io/library/app:1'])).out).toMatch(
      /Upstream +docker\.io, checked .* ago; currently unreachable/,
    )
    const show = () => {
      throw new AgentError('not-found', 'no image x is known here')
    }
    expect(await ask(['image', 'show', 'x'], { show })).toMatchObject({ status: 5 })
  })

  it('have a history, and are deleted', async () => {
    const { out } = await ask(['image', 'history', 'home/team/app:1'])
    expect(out).toMatch(
      /2026-01-02 00:00:00Z +deleted +pear \(12D3\S+\n2026-01-01 00:00:00Z +sha256:abababababab +pear \(12D3\S+ +not allowed to push/,
    )
    expect((await ask(['image', 'rm', 'home/team/app:1'])).out).toMatch(/^Deleted home\/team\/app:1\n/)
  })

  it('are pulled by programs with the lines that are printed', async () => {
    const { out, status } = await ask(['oci-conf', 'podman'])
    expect([status, out]).toEqual([0, '[[registry]]\nlocation = "127.0.0.1:7478"\ninsecure = true\n'])
    expect(JSON.parse((await ask(['oci-conf', '--json', 'docker'])).out)).toMatchObject({ program: 'docker' })
    expect(await ask(['oci-conf', 'lynx'])).toMatchObject({ status: 2 })
  })
})
