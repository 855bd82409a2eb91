/** Relative paths: where they go, and how an update is applied to a project's directory volume. */
import { hash } from 'node:crypto'
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join, posix } from 'node:path'
import * as fc from 'fast-check'
import { describe, expect, it, onTestFinished } from 'vitest'
import { bindLocalMounts } from '../../../../../agent/features/apps/compose/local-mounts.ts'
import { type Plan, planProject } from '../../../../../agent/features/apps/compose/plan.ts'
import { sourceAt, subpathOf } from '../../../../../agent/features/apps/compose/subpaths.ts'
import { update } from '../../../../../agent/features/apps/files/update-process.ts'
import type { Change } from '../../../../../protocols/run/directory-volume.ts'

function write(files: Record<string, string>): string {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-directory-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  for (const [name, text] of Object.entries(files)) {
    mkdirSync(dirname(join(directory, name)), { recursive: true })
    writeFileSync(join(directory, name), text)
  }
  return directory
}

function planned(file: object, files: Record<string, string> = {}) {
  const directory = write({ ...files, 'compose.yaml': JSON.stringify({ name: 'blog', ...file }) })
  return planProject({ files: [join(directory, 'compose.yaml')], environment: {} })
}

const service = (volumes: unknown[], more = {}) => ({ image: 'a', restart: 'always', volumes, ...more })
const mountsOf = ({ services }: Plan) =>
  services.map(({ app: { volumes = [], files = [] } }) => [
    ...volumes.map(({ name, subpath = '', path, readOnly }) => `${name}/${subpath} ${path}${readOnly ? ' ro' : ''}`),
    ...files.map(({ path }) => `carried ${path}`),
  ])
const refusalsOf = (plan: ReturnType<typeof planned>) =>
  'refusals' in plan ? plan.refusals.map((one) => one.message) : []

describe('a relative path', () => {
  it('travels in the app only if it is small and no service writes in or around it', () => {
    const services = {
      a: service(['./conf:/conf:ro', './data/a.conf:/a.conf:ro', './large:/large:ro', './site:/site:ro']),
      b: service(['./data:/data', './site/uploads:/uploads']),
    }
    const plan = planned(
      { services },
      { 'conf/a': '', 'data/a.conf': '', large: 'x'.repeat(600_000), 'site/a': '' },
    ) as Plan
    expect(mountsOf(plan)[0]).toEqual([
      'blog--directory/project/data/a.conf /a.conf ro',
      'blog--directory/project/large /large ro',
      'blog--directory/project/site /site ro',
      'carried /conf',
      'carried /conf/a',
    ])
  })

  it('stays in the volume once its writer has left the file, and keeps a volume that it has for itself', () => {
    const plan = planned({ services: { a: service(['./certs:/certs:ro', './data:/data']) } }) as Plan
    bindLocalMounts('blog', plan.services, { volumes: ['blog--dir-data'], written: ['project/certs/live'] })
    expect(mountsOf(plan)).toEqual([['blog--directory/project/certs /certs ro', 'blog--dir-data/ /data']])
  })

  it('keeps services on one machine only if they share it, or the volume has copies', () => {
    const on = (node: string, source: string) => service([`${source}:/d`], { 'x-undernet': { node } })
    const apart = { a: on('nas', './a'), b: on('pi', './b') }
    expect((planned({ services: apart }) as Plan).groups.map(({ node }) => node)).toEqual(['nas', 'pi'])
    const refusal = expect.stringContaining('share a volume')
    expect(refusalsOf(planned({ services: { ...apart, b: on('pi', './a/b') } }))).toEqual([refusal])
    expect(refusalsOf(planned({ services: apart, 'x-undernet': { directory: { copies: 1 } } }))).toEqual([refusal])
  })

  it('is shared by volumes_from, as is a part of a named volume', () => {
    const part = { type: 'volume', source: 'v', target: '/v', volume: { subpath: 'sub/' } }
    const services = { a: service(['./data:/data', '/cache', part]), b: service([], { volumes_from: ['a:ro'] }) }
    const [own = [], taken] = mountsOf(planned({ services, volumes: { v: null } }) as Plan)
    expect(own).toEqual(['blog--a-cache/ /cache', 'blog--v/sub /v', 'blog--directory/project/data /data'])
    expect(taken).toEqual(own.map((one) => `${one} ro`))
  })

  it('has one place in the volume however it is spelled, and never one outside it', async () => {
    const parts = fc.array(fc.constantFrom('.', '..', 'a', 'up1', 'b c', ''), { maxLength: 6 })
    const property = fc.property(fc.constantFrom('.', '..', '~'), parts, (first, rest) => {
      const source = [first, ...rest].join('/')
      const subpath = subpathOf(source)
      expect(subpath).toMatch(/^(project|home\d*|up\d+)(\/[^./][^/]*)*$/)
      const meaning = (one: string) => posix.resolve('/1/2/3/4/5/6/7/8', one.replace('~', '/a/b/c/d/e/f/g'))
      expect(meaning(sourceAt(subpath))).toBe(meaning(source))
    })
    await fc.assert(property, { seed: 87 })
  })
})

it('an absolute path can follow what the node mounts there', () => {
  const { services } = planned({ services: { a: service(['/:/host:ro,rslave']) } }) as Plan
  expect(services[0]?.app.binds).toEqual([{ source: '/', path: '/host', readOnly: true, slave: true }])
  expect(refusalsOf(planned({ services: { a: service(['./a:/a:rslave']) } }))).toHaveLength(1)
})

describe('a project with failover', () => {
  const failover = { 'x-undernet': { failover: true } }

  it('replicates every volume of its servers, with the size and copies of the file', () => {
    const services = { db: service(['data:/data', './www:/www']), once: service(['other:/o'], { restart: 'no' }) }
    const volumes = { data: { 'x-undernet': { size: '2GiB', copies: 2 } }, other: null }
    expect(planned({ ...failover, services, volumes })).toMatchObject({
      failover: ['db'],
      replicated: [{ name: 'blog--data', sizeBytes: 2 ** 31, copies: 2 }, { name: 'blog--directory' }],
    })
  })

  it('is refused with what would silently stay behind', () => {
    const services = { a: service(['/srv:/srv']), b: { image: 'a' }, c: service(['data:/data']) }
    const volumes = { data: { 'x-undernet': { copies: 0 } } }
    expect(refusalsOf(planned({ ...failover, services, volumes })).join('\n')).toMatch(
      /(?=.*\/srv would stay behind)(?=.*needs `restart: unless-stopped`)(?=.*at least one copy)/s,
    )
  })
})

describe('an update', () => {
  const state = (text: string) => hash('sha256', text)
  const apply = async (present: Record<string, string>, sent: Record<string, string>, changes: Change[]) => {
    const incoming = Object.entries(sent).map(([path, text]) => [`incoming/files/${path}`, text])
    const own = { 'incoming/changes.json': JSON.stringify(changes), 'incoming/sent.json': 'new', 'sent.json': 'old' }
    const volume = write({ ...present, ...Object.fromEntries(incoming), ...own })
    const outcome = await update(volume)
    expect(existsSync(join(volume, 'incoming'))).toBe(false)
    const read = (path: string) =>
      existsSync(join(volume, path)) ? readFileSync(join(volume, path), 'utf8') : undefined
    const undo = async () => {
      mkdirSync(join(volume, 'incoming'))
      writeFileSync(join(volume, 'incoming/undo'), '')
      await update(volume)
    }
    return { ...outcome, read, undo }
  }

  it('replaces and removes only what is as it was sent, and can be undone', async () => {
    const { conflicts, kept, read, undo } = await apply(
      { a: '1', 'd/b': '1', 'd/c': 'written', e: '1' },
      { a: '2', 'e/f': '2' },
      [
        { path: 'a', was: state('1'), now: state('2') },
        { path: 'd', was: 'directory' },
        { path: 'd/b', was: state('1') },
        { path: 'd/c', was: state('1') },
        { path: 'e', was: state('1'), now: 'directory' },
        { path: 'e/f', now: state('2') },
      ],
    )
    expect([conflicts, kept]).toEqual([[], ['d/c']])
    expect(['a', 'd/b', 'd/c', 'e/f', 'sent.json'].map(read)).toEqual(['2', undefined, 'written', '2', 'new'])
    await undo()
    expect(['a', 'd/b', 'd/c', 'e', 'sent.json'].map(read)).toEqual(['1', '1', 'written', '1', 'old'])
  })

  it('changes nothing if a container has changed or created one of its files, or filled a directory that becomes a file', async () => {
    const { conflicts, read } = await apply(
      { a: '1', b: 'written', c: 'written', 'd/e': '' },
      { a: '2', b: '2', c: '2', d: '2' },
      [
        { path: 'a', was: state('1'), now: state('2') },
        { path: 'b', was: state('1'), now: state('2') },
        { path: 'c', now: state('2') },
        { path: 'd', was: 'directory', now: state('2') },
      ],
    )
    expect(conflicts).toEqual(['b', 'c', 'd'])
    expect(['a', 'b', 'sent.json'].map(read)).toEqual(['1', 'written', 'old'])
  })
})
