/** The root key on its way off the node and back: an age file that other tools open, and nobody without the passphrase. */
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { armor, Decrypter, Encrypter } from 'age-encryption'
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { AgentError } from '../../../../../agent/base/error.ts'
import { parseRoot } from '../../../../../agent/engine/credentials/keys/root-export.ts'
import { openRoot, sealRoot } from '../../../../../agent/engine/credentials/keys/sealed-root.ts'
import { runAge } from '../../../../support/age.ts'
import { needs } from '../../../../support/needs.ts'
import { makeFounder, makeHome, QUICK } from '../homes.ts'

const PASSPHRASE = 'burst swarm slender curve'

async function exported() {
  const founder = makeFounder()
  const armored = await sealRoot(founder.networks.exportRoot('lab'), PASSPHRASE, QUICK)
  return { ...founder, armored, root: await openRoot(armored, PASSPHRASE) }
}

describe('an exported root key', () => {
  it('can leave the node and come back', async () => {
    const { networks, net, armored, root, restart, directory } = await exported()
    expect(armored).toMatch(/^-----BEGIN AGE ENCRYPTED FILE-----\n/)
    expect(net.rootKey).toBe('exported')
    const heard: string[] = []
    net.onChange((what) => void heard.push(what))
    networks.removeRoot('lab')
    expect(heard).toEqual(['rights'])
    expect(net.rootKey).toBe('absent')
    for (const right of ['issue', 'revoke', 'policy'] as const) expect(net.can(right)).toBeUndefined()
    const again = restart()
    expect(again.networks.find('lab').rootKey).toBe('absent')
    expect(() => again.networks.removeRoot('lab')).toThrow(expect.objectContaining({ code: 'not-found' }))
    expect(() => again.networks.exportRoot('lab')).toThrow(expect.objectContaining({ code: 'not-found' }))
    again.networks.importRoot('lab', root)
    again.networks.importRoot('lab', root)
    expect(again.networks.find('lab').rootKey).toBe('exported')
    expect(again.networks.find('lab').can('issue')).toBeDefined()
    const second = again.restart()
    expect(second.networks.find('lab').rootKey).toBe('exported')
    // One that cannot be used makes room.
    const path = join(directory, 'networks', `${net.id}.root`)
    writeFileSync(path, 'broken')
    const third = second.restart()
    third.networks.importRoot('lab', root)
    expect(third.restart().networks.find('lab').can('issue')).toBeDefined()
    expect(readFileSync(`${path}.unusable`, 'utf8')).toBe('broken')
  })

  it('lets the network be left; the only copy does not, and cannot be removed', async () => {
    const { networks } = await exported()
    networks.leave('lab')
    const other = makeFounder()
    expect(() => other.networks.removeRoot('lab')).toThrow(expect.objectContaining({ code: 'usage' }))
  })

  it('is not imported on a node that was given a false secret, but restores that node', async () => {
    const { net, issuer, root } = await exported()
    const { networks, key } = makeHome()
    const chain = issuer.issue(net, { subject: key.publicKey, name: 'a', labels: {} })
    networks.join({ network: net.network, name: 'lab', secret: new Uint8Array(32), chain })
    expect(() => networks.importRoot('lab', root)).toThrow('a false secret')
    networks.leave('lab')
    expect(networks.restore(root, { memberName: 'a' }).secret).toEqual(net.secret)
  })

  it('brings a new node into the network when all others are lost', async () => {
    const { net, root } = await exported()
    const fresh = makeHome()
    const restored = fresh.networks.restore(root, { memberName: 'New box' })
    expect(restored).toMatchObject({ id: net.id, name: 'lab', rootKey: 'exported' })
    expect(restored.secret).toEqual(net.secret)
    expect(restored.self.name).toBe('new-box')
    expect(restored.fault()).toBeUndefined()
    expect(() => fresh.networks.restore(root, { memberName: 'a' })).toThrow(expect.objectContaining({ code: 'taken' }))
    expect(fresh.restart().networks.find('lab').can('issue')).toBeDefined()
  })

  it('is of no use with another passphrase, in another network, or damaged', async () => {
    const { root, armored } = await exported()
    await expect(openRoot(armored, 'another one')).rejects.toMatchObject({
      code: 'not-allowed',
      message: expect.stringContaining('passphrase'),
    })
    const other = makeFounder()
    expect(() => other.networks.importRoot('lab', root)).toThrow(expect.objectContaining({ code: 'usage' }))
    for (const bad of [
      '',
      'x',
      armored.slice(0, -60),
      armored.replace('END', 'DNE'),
      `${armored}${' '.repeat(20_000)}x`,
    ])
      await expect(openRoot(bad, PASSPHRASE)).rejects.toMatchObject({ code: 'corrupt' })
    await expect(sealRoot(root, 'short')).rejects.toMatchObject({ code: 'usage' })
  })

  it('is not taken out of what is no export, and what is in there is not told', async () => {
    for (const text of ['{}', 'secret words', '{"v":1,"network":"ab","rootKey":"secret words"}']) {
      const encrypter = new Encrypter()
      encrypter.setPassphrase(PASSPHRASE)
      encrypter.setScryptWorkFactor(QUICK)
      const error = await openRoot(armor.encode(await encrypter.encrypt(text)), PASSPHRASE)
        .then(parseRoot)
        .catch((one: unknown) => one)
      expect(error).toMatchObject({ code: 'corrupt' })
      expect(JSON.stringify([(error as Error).message, (error as Error).cause])).not.toContain('secret words')
    }
    const keyed = new Encrypter()
    keyed.addRecipient('age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p')
    const file = armor.encode(await keyed.encrypt('x'))
    await expect(openRoot(file, PASSPHRASE)).rejects.toThrow(/for a key/)
  })

  it('of bytes that were changed is never opened, and asks for no more work than it may', async () => {
    const { armored } = await exported()
    const good = armor.decode(armored)
    const heavy = Buffer.from(good).toString('latin1').replace(` ${QUICK}\n`, ' 31\n')
    await expect(openRoot(armor.encode(Buffer.from(heavy, 'latin1')), PASSPHRASE)).rejects.toThrow(/work factor/)
    const at = fc.nat(good.byteLength - 1)
    await fc.assert(
      fc.property(at, fc.integer({ min: 1, max: 255 }), async (place, change) => {
        const bytes = Uint8Array.from(good)
        bytes[place] = (bytes[place] ?? 0) ^ change
        // A work factor up to the limit is work that is done, for half a minute of this test.
        const [, factor] = / (\d+)\n/.exec(Buffer.from(bytes).toString('latin1')) ?? []
        fc.pre(factor === undefined || Number(factor) === QUICK || Number(factor) > 20)
        await expect(openRoot(armor.encode(bytes), PASSPHRASE)).rejects.toBeInstanceOf(AgentError)
      }),
      { numRuns: 60 },
    )
  })

  it('is opened by the library as any age file', async () => {
    const { armored, net } = await exported()
    const decrypter = new Decrypter()
    decrypter.addPassphrase(PASSPHRASE)
    expect(JSON.parse(await decrypter.decrypt(armor.decode(armored), 'text'))).toMatchObject({ v: 1, network: net.id })
  })

  it('is opened by age, and the reverse, at the real work factor', needs('age'), async () => {
    const { networks, net, directory } = makeFounder()
    const [file, plain, back] = ['root.age', 'root.json', 'back.age'].map((name) => join(directory, name)) as [
      string,
      string,
      string,
    ]
    writeFileSync(file, await sealRoot(networks.exportRoot('lab'), PASSPHRASE))
    expect(await runAge(`-d -o ${plain} ${file}`, 'wrong passphrase')).not.toBe(0)
    expect(await runAge(`-d -o ${plain} ${file}`, PASSPHRASE)).toBe(0)
    expect(JSON.parse(readFileSync(plain, 'utf8'))).toMatchObject({ v: 1, network: net.id, name: 'lab' })
    expect(await runAge(`-p -a -o ${back} ${plain}`, PASSPHRASE)).toBe(0)
    networks.removeRoot('lab')
    networks.importRoot('lab', await openRoot(readFileSync(back, 'utf8'), PASSPHRASE))
    expect(net.can('issue')).toBeDefined()
  })
})
