/** Engines that a test cannot install: rootful, too old, stopped, out of disk space. test/cluster/apps/run.test.ts uses a real one. */
import { once } from 'node:events'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { createServer } from 'node:http'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import * as fc from 'fast-check'
import { describe, expect, it, onTestFinished } from 'vitest'
import { listContainers, outputOf } from '../../../../../agent/features/apps/podman/containers.ts'
import { onlyFields } from '../../../../../agent/features/apps/podman/fields.ts'
import { Podman } from '../../../../../agent/features/apps/podman/podman.ts'

function socketPath(): string {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-engine-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  return join(directory, 'podman.sock')
}

async function answering(status: number, body: unknown): Promise<Podman> {
  const path = socketPath()
  const server = createServer((_request, response) => response.writeHead(status).end(JSON.stringify(body)))
  onTestFinished(() => void server.close())
  await once(server.listen(path), 'listening')
  return new Podman(path)
}

const info = (Version: string, rootless: boolean, cgroups = {}) => ({
  version: { Version },
  host: { security: { rootless }, idMappings: { uidmap: [{ host_id: 985 }] }, ...cgroups },
  store: {},
})

describe('Podman', () => {
  it('is refused if it is too old or runs as root', async () => {
    await expect((await answering(200, info('3.4.4', true))).engine()).rejects.toThrow('Podman 3.4.4 is too old')
    await expect((await answering(200, info('5.4.2', false))).engine()).rejects.toThrow('Podman runs as root')
    await expect((await answering(200, info('5.0.0-dev', true))).engine()).resolves.toMatchObject({ controllers: [] })
  })

  it.each([
    [{}, true],
    [{ cgroupVersion: 'v1' }, false],
    [{ cgroupManager: 'cgroupfs' }, false],
    [{ cgroupControllers: null }, false],
  ])('has cgroups of its own only if systemd delegates those of v2: %j', async (change, hasOwnCgroups) => {
    const cgroups = { cgroupVersion: 'v2', cgroupManager: 'systemd', cgroupControllers: ['pids'], ...change }
    expect(await (await answering(200, info('4.3.1', true, cgroups))).engine()).toMatchObject({ hasOwnCgroups })
  })

  it('is told apart when it was never set up, is stopped, or has a full disk', async () => {
    const path = socketPath()
    await expect(new Podman(path).engine()).rejects.toMatchObject({ next: expect.stringContaining('install --run') })
    writeFileSync(path, '')
    await expect(new Podman(path).engine()).rejects.toThrow('Podman does not answer')
    const full = await answering(500, { message: 'write /var/lib/x: no space left on device' })
    await expect(full.call('POST', '/containers/create')).rejects.toMatchObject({ code: 'limit' })
  })

  it('lists containers, however large their labels are', async () => {
    const one = { Labels: { a: 'x'.repeat(5_000_000) }, Names: ['web'], State: 'running' }
    const podman = await answering(200, Array(8).fill(one))
    expect(await listContainers(podman, 'a=b')).toMatchObject(Array(8).fill({ name: 'web', isRunning: true }))
    await expect(podman.call('GET', '/containers/json')).rejects.toThrow('it is too long')
  })

  it('has the wanted fields of a list read, whatever the others hold and wherever the chunks end', async () => {
    const value = fc.oneof(fc.jsonValue(), fc.constant({ Names: ['\\", "State":"}]\\'] }))
    const lists = fc.array(fc.dictionary(fc.constantFrom('Names', 'State', 'Labels', 'Name'), value))
    const property = fc.property(lists, fc.integer({ min: 1, max: 50 }), async (list, size) => {
      const bytes = Buffer.from(JSON.stringify(list, undefined, size % 2))
      const chunks = Array.from({ length: Math.ceil(bytes.length / size) }, (_, at) =>
        bytes.subarray(at * size, (at + 1) * size),
      )
      const read = Buffer.concat(await Array.fromAsync(onlyFields(Readable.from(chunks), ['Names', 'State'])))
      const wanted = list.map((one) => ({
        ...one,
        ...('Labels' in one && { Labels: null }),
        ...('Name' in one && { Name: null }),
      }))
      expect(JSON.stringify(JSON.parse(String(read)))).toBe(JSON.stringify(wanted))
    })
    await fc.assert(property)
  })

  it('has its output split into the two streams, wherever the chunks end', async () => {
    const pieces = fc.array(fc.tuple(fc.constantFrom(1, 2), fc.string()))
    const property = fc.property(pieces, fc.integer({ min: 1, max: 20 }), async (written, size) => {
      const bytes = Buffer.concat(
        written.map(([id, text]) => Buffer.from([id, 0, 0, 0, 0, 0, 0, text.length, ...Buffer.from(text)])),
      )
      const chunks = Array.from({ length: Math.ceil(bytes.length / size) }, (_, at) =>
        bytes.subarray(at * size, (at + 1) * size),
      )
      const read = await Array.fromAsync(outputOf(Readable.from(chunks)))
      for (const [id, stream] of [
        [1, 'stdout'],
        [2, 'stderr'],
      ] as const)
        expect(read.flatMap((one) => (one.stream === stream ? String(one.bytes) : [])).join('')).toBe(
          written.flatMap(([from, text]) => (from === id ? text : [])).join(''),
        )
    })
    await fc.assert(property)
  })
})
