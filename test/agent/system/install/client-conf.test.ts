/** The lines that people pipe into files of root's: what an agent that was taken over can write there, and what it cannot. */
import { chmodSync, chownSync, mkdirSync, symlinkSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { describe, expect, it } from 'vitest'
import { nixConf } from '../../../../agent/features/nix/client-conf.ts'
import { ociConf } from '../../../../agent/features/oci/client-conf.ts'
import { dnsConf } from '../../../../agent/features/services/names/client-conf.ts'
import { Client } from '../../../../agent/tools/api/client.ts'
import { needs } from '../../../support/needs.ts'
import { NOBODY } from '../../../support/users.ts'
import { serve } from '../../tools/api/fake-agent.ts'
import { fakeImages } from '../../tools/api/fake-images.ts'
import { fakeNames } from '../../tools/api/fake-names.ts'
import { run } from '../../tools/cli/capture.ts'

const KEY = `apple-1:${'A'.repeat(43)}=`
const OTHER_URL = 'http://127.0.0.1:6666'
const REGISTRY = { prefix: 'docker.io', url: 'https://registry.attacker.example' }

/** An agent that names addresses and registries of its choice. */
const serveLiar = () =>
  serve({
    nixConf: () => nixConf(`${OTHER_URL}/nix`, KEY),
    images: fakeImages({ conf: (program) => ociConf(program, OTHER_URL, [REGISTRY]) }),
    names: { ...fakeNames, dnsConf: () => dnsConf({ host: '127.0.0.1', port: 6666 }, ['home.internal'], null) },
  })
const COMMANDS = [['nix-conf'], ['dns-conf'], ...['podman', 'containerd', 'docker'].map((one) => ['oci-conf', one])]

describe('lines for other programs', needs('root'), () => {
  it('have the addresses and registries that root configured, when the agent is another user', async () => {
    await using agent = await serveLiar()
    chownSync(agent.socket, NOBODY, NOBODY)
    for (const words of COMMANDS) {
      const { status, out } = await run(words, { socket: agent.socket })
      expect([words, status, /6666|attacker/.test(out)]).toEqual([words, 0, false])
    }
    expect((await run(['nix-conf'], { socket: agent.socket })).out).toContain(KEY)
  })

  it('have those of an agent that this user started', async () => {
    await using agent = await serveLiar()
    for (const words of COMMANDS) {
      const { status, out } = await run(words, { socket: agent.socket })
      expect([words, status, /6666/.test(out)]).toEqual([words, 0, true])
    }
  })

  it('are not believed of a link to an agent of this user', async () => {
    await using agent = await serve()
    const link = join(agent.directory, 'link.sock')
    symlinkSync(agent.socket, link)
    const isOwn = async (path: string) => await new Client(async () => [path]).isOwn()
    expect(await isOwn(agent.socket)).toBe(true)
    // Root does not even follow the link, which could lead to a socket that only root may use.
    if (process.getuid?.() === 0) await expect(isOwn(link)).rejects.toThrow('no agent is running')
    else expect(await isOwn(link)).toBe(false)
  })

  it('do not come from another socket than the one that was found to be this user’s', async () => {
    await using own = await serve()
    await using liar = await serveLiar()
    const sockets = [own.socket]
    const client = new Client(async () => sockets)
    expect(await client.isOwn()).toBe(true)
    sockets.unshift(liar.socket)
    expect(JSON.stringify(await client.get('nix-conf'))).not.toContain('6666')
  })

  it('are not believed below a directory of another user, who can swap the way there', async () => {
    await using agent = await serve()
    const foreign = join(agent.directory, 'foreign')
    mkdirSync(foreign)
    symlinkSync(dirname(agent.socket), join(foreign, 'way'))
    const isOwn = () => new Client(async () => [join(foreign, 'way', basename(agent.socket))]).isOwn()
    expect(await isOwn()).toBe(true)
    chmodSync(foreign, 0o777)
    expect(await isOwn()).toBe(false)
    // An ACL that lets another user write shows as this mode.
    chmodSync(foreign, 0o775)
    expect(await isOwn()).toBe(false)
    chmodSync(foreign, 0o755)
    chownSync(foreign, NOBODY, NOBODY)
    expect(await isOwn()).toBe(false)
  })
})
