/** From compose files to apps: what is translated, what is refused, and files that are written to do harm. */
// biome-ignore-all lint/suspicious/noTemplateCurlyInString: they are compose's variables
import { execFileSync } from 'node:child_process'
import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import * as fc from 'fast-check'
import { afterAll, describe, expect, it } from 'vitest'
import specification from '../../../../../agent/features/apps/compose/compose-spec.json' with { type: 'json' }
import { type Finding, showFinding } from '../../../../../agent/features/apps/compose/findings.ts'
import { appName, composeFilesIn, ownedName, projectName } from '../../../../../agent/features/apps/compose/names.ts'
import { type Plan, planProject } from '../../../../../agent/features/apps/compose/plan.ts'
import { NAME_PATTERN } from '../../../../../protocols/membership/words.ts'
import { run } from '../../../tools/cli/capture.ts'

type Files = Record<string, string>
type Choices = Partial<Parameters<typeof planProject>[0]>

const root = mkdtempSync(join(tmpdir(), 'undernet-compose-'))
afterAll(() => rmSync(root, { recursive: true }))

/** A project called blog. */
function write(text: string, files: Files = {}): string {
  const directory = join(mkdtempSync(join(root, 'p')), 'Blog')
  for (const [name, content] of Object.entries({ 'compose.yaml': text, ...files })) {
    mkdirSync(dirname(join(directory, name)), { recursive: true })
    writeFileSync(join(directory, name), content)
  }
  return directory
}

const attempt = (directory: string, choices: Choices = {}) =>
  planProject({ files: composeFilesIn(directory), environment: {}, ...choices })
const shown = (findings: Finding[]) => findings.map((one) => showFinding(one).replace(/^\S*\/Blog\//, ''))
const web = (keys: string, rest = '') => `services: { web: { image: a, ${keys} } }\n${rest}`

function planOf(text: string, files?: Files, choices?: Choices): Plan {
  const plan = attempt(write(text, files), choices)
  if ('refusals' in plan) throw new Error(shown(plan.refusals).join('\n'))
  return plan
}

function refusalsIn(directory: string): string[] {
  const plan = attempt(directory)
  return 'refusals' in plan ? shown(plan.refusals) : []
}

const appOf = (...given: Parameters<typeof planOf>) => planOf(...given).services[0]?.app
const refusalsOf = (text: string, files?: Files) => refusalsIn(write(text, files))
const contentsOf = (plan: Plan) =>
  plan.services[0]?.app.files?.map(({ path, content, seed }) => `${path}=${atob(content)}${seed ? ' once' : ''}`)

describe('a service', () => {
  const tcp = (port: number, target: number) => ({ port, target, proto: 'tcp' })

  it.each<[string, object]>([
    ['entrypoint: "", command: a "b c"', { entrypoint: [], command: ['a', 'b c'] }],
    ['environment: { A: 1.10, B: true, C: "007", D: }', { variables: { A: '1.1', B: 'true', C: '007' } }],
    ['restart: unless-stopped, stop_grace_period: 1m30s', { restart: 'always', stopSeconds: 90 }],
    ['mem_limit: 1gb, deploy: { resources: { limits: { cpus: "0.5" } } }', { memoryBytes: 2 ** 30, milliCpus: 500 }],
    ['healthcheck: { disable: true }', { health: { command: [] } }],
    ['healthcheck: { test: [CMD, a], interval: 1.5s }', { health: { command: ['a'], intervalMs: 1_500, retries: 3 } }],
    [
      'ports: [80, "81-82:91-92", "53:5353/udp"]',
      { offers: [tcp(80, 80), tcp(81, 91), tcp(82, 92), { proto: 'udp' }] },
    ],
    ['ports: [{ target: 80, published: 8080, mode: host }]', { offers: [tcp(8080, 80)], publishes: [tcp(8080, 80)] }],
    ['deploy: { resources: { reservations: { devices: [{ capabilities: [gpu] }] } } }', { gpu: true }],
    [
      'volumes: ["/srv/a/:/a:ro", /cache]',
      { binds: [{ source: '/srv/a', readOnly: true }], volumes: [{ name: 'blog--web-cache' }] },
    ],
    ['container_name: site', { vpcs: [{ name: 'blog', aliases: ['web', 'site'] }] }],
  ])('with %s', (keys, app) => expect(appOf(web(keys))).toMatchObject(app))

  it('keeps a port on localhost out of the network', () => {
    const app = appOf(web('ports: ["127.0.0.1:8080:80"], x-undernet: { publish: true }'))
    expect([app?.offers, app?.publishes]).toEqual([undefined, [{ ...tcp(8080, 80), loopback: true }]])
  })

  it('opens a long range of ports on request, without services', () => {
    const app = appOf(web('ports: [8080, "50000-50100/udp"], x-undernet: { publish: true }'))
    expect([app?.offers?.length, app?.publishes?.length]).toEqual([1, 102])
  })

  it('gets an empty directory for a missing file, as in Docker, and says so', () => {
    const { services, notes } = planOf(web('volumes: ["./app.conf:/app.conf"]'))
    expect(services[0]?.app.volumes).toEqual([
      { name: 'blog--directory', path: '/app.conf', subpath: 'project/app.conf' },
    ])
    expect(notes[0]?.message).toContain('./app.conf does not exist, so /app.conf is an empty directory')
  })

  it('takes variables from the environment, .env, env_file and its own list, in that order', () => {
    const files = { '.env': 'A=dot\nB=dot', 'app.env': 'C=file\nD=file' }
    const text = web('env_file: [app.env, { path: none, required: false }], environment: [A, "B=$B", D=own]')
    expect(appOf(text, files, { environment: { A: 'shell', E: 'secret' } })?.variables).toEqual({
      A: 'shell',
      B: 'dot',
      C: 'file',
      D: 'own',
    })
  })

  it('carries secrets and read-only directories, and puts other paths into the project’s volume', () => {
    const volumes = '["./a.conf:/a.conf", "./conf:/conf:ro", "./data:/data", "./new:/new"]'
    const files = { 'a.conf': 'a', 'conf/b/c': 'c', 'data/d': 'd' }
    const plan = planOf(web(`volumes: ${volumes}, secrets: [s]`, 'secrets: { s: { environment: S } }'), files, {
      environment: { S: 's' },
    })
    expect(contentsOf(plan)).toEqual(['/run/secrets/s=s', '/conf=', '/conf/b=', '/conf/b/c=c'])
    expect(plan.services[0]?.app.volumes?.map(({ subpath }) => subpath)).toEqual([
      'project/a.conf',
      'project/data',
      'project/new',
    ])
    expect(plan.notes).toHaveLength(3)
  })
})

describe('a project', () => {
  const groupsOf = (text: string, choices?: Choices) =>
    planOf(text, {}, choices).groups.map(
      ({ services, node, isSpread }) => `${services.join('+')}@${node ?? (isSpread ? 'spread' : 'any')}`,
    )

  it('merges anchors, overrides and extended services', () => {
    const text = `
x-base: &base { restart: always, user: base }
services:
  web: { <<: *base, user: own, extends: { file: lib/base.yaml, service: b }, command: [a], ports: ["80:80"], init: true, environment: [A=1, B=1] }`
    const plan = planOf(text, {
      'lib/base.yaml': 'services: { b: { image: a, user: lib, volumes: ["./f.txt:/f:ro"] } }',
      'lib/f.txt': 'f',
      'compose.override.yml':
        'services: { web: { command: [b], ports: ["80:81", 90], init: !reset null, environment: { B: 2 } } }',
    })
    const { files, vpcs, offers, ...rest } = plan.services[0]?.app ?? {}
    expect(rest).toEqual({ image: 'a', restart: 'always', user: 'own', command: ['b'], variables: { A: '1', B: '2' } })
    expect([offers?.map(({ target }) => target), contentsOf(plan)]).toEqual([[81, 90], ['/f=f']])
  })

  it('includes other projects, each with its own directory and variables', () => {
    const text = web(
      'depends_on: [db], environment: [B]',
      'include: [db/compose.yaml, { path: [lib/a.yaml, lib/b.yaml], project_directory: db, env_file: other.env }]',
    )
    const files = {
      '.env': 'A=outer',
      'other.env': 'B=other',
      'db/.env': 'A=inner\nB=inner',
      'db/f.txt': 'f',
      'db/compose.yaml': `services: { db: { image: a, environment: [A, B], volumes: ["./f.txt:/f:ro", "v:/v"] } }\nvolumes: { v: }`,
      'lib/a.yaml': 'services: { job: { image: a, volumes: ["./f.txt:/g:ro"] } }\nvolumes: { v: }',
      'lib/b.yaml': 'services: { job: { user: $B } }',
      'compose.override.yaml': 'services: { db: { user: over } }',
    }
    const [db, own, job] = planOf(text, files).services.map(({ app }) => app)
    expect(db).toMatchObject({ variables: { A: 'outer', B: 'inner' }, user: 'over', files: [{ path: '/f' }] })
    expect([own?.variables, job]).toMatchObject([undefined, { user: 'other', files: [{ path: '/g' }] }])
    const other = 'services:\n  web: { image: b }\n  db: { image: a, ipc: host }\nx-undernet: { node: nas }'
    expect(refusalsOf(web('', 'include: [b.yaml]'), { 'b.yaml': other })).toEqual([
      expect.stringMatching(/^b.yaml:2: services.web: .*compose.yaml declares it differently/),
      'b.yaml:3: services.db.ipc: is not supported',
      'b.yaml:4: x-undernet: is not supported',
    ])
  })

  it('orders services, and leaves out other profiles', () => {
    const text =
      'name: My_Shop\nservices: { a: { image: a, links: ["b:db"] }, b: { image: a }, c: { image: a, profiles: [debug] } }'
    const { services, disabled } = planOf(text)
    expect([services.map(({ name }) => name), disabled]).toEqual([['my-shop-b', 'my-shop-a'], ['my-shop-c']])
    expect(services[0]?.app.vpcs).toEqual([{ name: 'my-shop', aliases: ['b', 'db'] }])
    expect(planOf(text, {}, { profiles: ['debug'] }).services).toHaveLength(3)
  })

  it('builds an image for each service that uses it', () => {
    const text = 'services: { a: { image: mine, build: { context: app, args: [V=1] } }, b: { image: mine } }'
    const built = {
      app: expect.not.objectContaining({ image: 'mine' }),
      build: { context: expect.stringMatching(/Blog\/app$/), args: { V: '1' } },
    }
    expect(planOf(text, { 'app/Dockerfile': '' }).services).toMatchObject([built, built])
    expect(refusalsOf(text)).toEqual(['compose.yaml:1: services.a.build.context: app is not a directory'])
  })

  it.each([
    'https://u:SECRET/a=@example.org/a.git',
    'https://u:1/SECRET@example.org/a.git',
    'https://SECRET/a@example.org/a.git',
    'https://u:SECRET.git#a@example.org/a.git',
    'ssh://u:SECRET@example.org/a.git',
    'ssh://u:SECRET#a@example.org/a.git',
    'git+https://u:SECRET@example.org/a.git',
    'u:SECRET@example.org/a.git',
  ])('refuses the context %s without repeating its password', (address) => {
    const refusals = refusalsOf(`services: { a: { build: "${address}" } }`)
    expect(refusals).toEqual([expect.stringContaining('write / as %2F')])
    expect(refusals.join()).not.toContain('SECRET')
  })

  it.each([
    'https://u:a%2Fb@example.org:8443/a.git',
    'http://[::1]:3000/a.git',
    'ssh://me@example.com@example.org:2022/p/a',
    'git://example.org/~me/a',
    'git@example.org:me/a.git',
  ])('takes %s for a repository', (url) => {
    const { services } = planOf(`services: { a: { build: "${url}#v@1:app" } }`)
    expect(services[0]?.build?.context).toEqual({ url, ref: 'v@1', directory: 'app' })
  })

  it('stays on one node unless it says otherwise, and keeps the users of a volume together', () => {
    const text = `
services:
  a: { image: a }
  b: { image: a, scale: 2 }
  c: { image: a, scale: 2, volumes: [/own] }
  d: { image: a, volumes: ["v:/v"] }
  e: { image: a, volumes: ["v:/v"], x-undernet: { node: nas } }
volumes: { v: }`
    expect(groupsOf(text)).toEqual(['a+c@any', 'b@spread', 'd+e@nas'])
    expect(groupsOf(text, { node: 'pi' })).toEqual(['a+b+c@pi', 'd+e@nas'])
    expect(refusalsOf(text.replace('["v:/v"] }', '["v:/v"], x-undernet: { node: pi } }'))).toEqual([
      'compose.yaml:7: services.e: d and e share a volume, so they must be on the same node',
    ])
  })

  it('is placed as the manual says', () => {
    const [, text = ''] = /```yaml\n(.*?)```/s.exec(readFileSync('docs/guides/compose.md', 'utf8')) ?? []
    expect(planOf(text).groups).toMatchObject([{ node: 'nas' }, { labels: { zone: 'a' }, isSpread: true }])
  })

  it('has valid names whatever the file calls things, and no volume that looks like another project’s', async () => {
    await fc.assert(
      fc.property(
        fc.string({ maxLength: 99, size: 'max' }),
        fc.string({ maxLength: 99, size: 'max' }),
        (text, part) => {
          const project = projectName(text)
          for (const name of [`${appName(project, part)}-65535-udp`, ownedName(project, part)])
            expect(name).toMatch(NAME_PATTERN)
          expect(ownedName(project, part).split('--')[0]).toBe(project)
        },
      ),
    )
  })
})

describe('refusals', () => {
  it('come all at once, each with its file, line and key', async () => {
    const text = `services:
  web:
    image: a:\${TAG:?}1
    imgae: a
    ipc: host
    ports:
      - 80
      - { target: 80, colour: red }
    deploy:
      endpoint_mode: dnsrr
    volumes: [/var/run/docker.sock:/var/run/docker.sock]
models: { small: { model: a } }`
    const directory = write(text, { 'compose.override.yaml': 'services:\n  web:\n    init: [1]' })
    expect(refusalsIn(directory)).toEqual([
      'compose.override.yaml:3: services.web.init: must be true or false or text',
      'compose.yaml:3: services.web.image: set TAG in .env or in the environment',
      'compose.yaml:4: services.web.imgae: the Compose specification has no such key',
      'compose.yaml:5: services.web.ipc: is not supported',
      'compose.yaml:8: services.web.ports[1].colour: the Compose specification has no such key',
      'compose.yaml:10: services.web.deploy.endpoint_mode: is not supported',
      'compose.yaml:11: services.web.volumes[0]: a node has no Docker, and does not let containers control its engine',
      'compose.yaml:12: models: is not supported',
    ])
    expect(await run(['up', directory])).toMatchObject({ status: 2, err: expect.stringContaining('has 8 problems') })
  })

  it.each([
    [web('depends_on: [web]'), 'goes in a circle: web -> web'],
    [web('depends_on: [db]'), 'there is no service db'],
    [web('extends: web'), 'goes in a circle'],
    [web('networks: [back]'), 'there is no network back'],
    [web('volumes: ["data:/data"]'), 'there is no volume data'],
    [web('volumes: ["a_b:/a", "a.b:/b"]', 'volumes: { a_b: , a.b: }'), 'would be the same volume as a_b'],
    [web('volumes: [{ type: bind, source: ./app.conf, target: /app.conf }]'), './app.conf does not exist'],
    [web('build: "https://example.org/a.tar.gz"'), 'must be a directory, or a Git repository'],
    [web('build: "https://example.org/a.git#--upload-pack=evil"'), 'must be a directory, or a Git repository'],
    [web('', 'include: [compose.yaml]'), 'include[0]: goes in a circle'],
    [web('', 'include: [none.yaml]'), 'none.yaml does not exist'],
    [web('', 'include: ["oci://example.org/a"]'), 'download it first'],
    [web('ports: ["1-100:1-100"]'), 'at most 64 ports become services'],
    [web('ports: ["127.0.0.1:2000-2256:2000-2256"]'), 'at most 256 ports'],
    [web('ports: [70000]'), 'port: '],
    [web('labels: { undernet.owner: x }'), 'this label is reserved'],
    [web('sysctls: { kernel.core_pattern: x }'), 'can be set for a container'],
    [web('tmpfs: "/a:bind"'), 'must be ro, rw'],
    [web('x-undernet: { nod: nas }'), 'x-undernet.nod: is not supported'],
    ['services: { a_b: { image: a }, a-b: { image: a } }', 'a_b is also called blog-a-b'],
    ['services: { a: {} }', 'needs `image` or `build`'],
    ['services:\n  a: [', 'not valid YAML'],
    ['', 'expected a compose file'],
  ])('include %s', (text, message) => expect(refusalsOf(text)).toEqual([expect.stringContaining(message)]))

  it('leave no key of the specification without an effect, a note or a refusal', () => {
    const outcomeOf = (keys: string) => JSON.stringify({ ...attempt(write(web(keys))), directory: undefined })
    const plain = outcomeOf('')
    const values = ['host', 'true', '9', '[a=b]', '{ a: b }', '{ test: a }', '{ replicas: 2 }']
    const silent = Object.keys(specification.definitions.service.properties).filter((key) =>
      values.some((value) => outcomeOf(`${key}: ${value}`) === plain),
    )
    // It only documents, in Docker too.
    expect(silent).toEqual(['expose'])
  })
})

describe('hostile files', () => {
  const bomb = (item: (at: number) => string) =>
    [
      'x-0: &a0 { a: b }',
      ...Array.from({ length: 25 }, (_, at) => `x-${at + 1}: &a${at + 1} ${item(at)}`),
      web(''),
    ].join('\n')

  it.each([
    ['aliases', bomb((at) => `[${`*a${at},`.repeat(9)}]`), /too large/],
    ['merge keys', bomb((at) => `{ a: { <<: *a${at} }, b: { <<: [*a${at}, *a${at}] } }`), /too large/],
    ['an alias of itself', 'services: &a { web: *a }', /\*a is not defined/],
    ['nesting', `services: ${'['.repeat(20_000)}${']'.repeat(20_000)}`, /not valid YAML|too deeply/],
    ['a mistake in each character', `x-a: ${']'.repeat(500_000)}`, /too large; split it/],
    ['an ordered map', `x-a: !!omap [${'k,'.repeat(15_000)}]`, /more than 1024 items/],
    ['a long variable, often', web(`command: [${'$A,'.repeat(1_000)}]`), /too large/],
    ['an endless env file', web('env_file: /dev/zero'), /not a regular file/],
  ])('cannot exhaust memory with %s', (_, text, message) => {
    expect(refusalsOf(text, { '.env': `A=${'a'.repeat(100_000)}` }).join('\n')).toMatch(message)
  })

  it('cannot include each other without end', () => {
    const twice = (at: number) => `include: [${at + 1}.yaml, ${at + 1}.yaml]`
    const files = Object.fromEntries(Array.from({ length: 30 }, (_, at) => [`${at + 1}.yaml`, twice(at + 1)]))
    expect(refusalsOf(twice(0), { ...files, '31.yaml': web('') }).join()).toContain('is one file too many')
  })

  it('cannot be huge', async () => {
    expect((await run(['up', write('#'.repeat(600_000))])).err).toContain('is larger than 512 KiB')
  })

  it('cannot carry a pipe, or what a link in a directory leads to', () => {
    const directory = write(web('volumes: ["./pipe:/a"]'))
    execFileSync('mkfifo', [join(directory, 'pipe')])
    expect(refusalsIn(directory).join()).toContain('pipe is not a regular file')
    const linked = write(web('volumes: ["./links:/b:ro"]'), { 'links/a': '' })
    symlinkSync('/etc/passwd', join(linked, 'links/passwd'))
    expect(attempt(linked)).toMatchObject({ services: [{ locals: [{ copies: undefined }] }] })
  })

  it('cannot reach prototypes', () => {
    expect(appOf(web('environment: [constructor, toString=a], ulimits: { constructor: 1 }'))?.variables).toEqual({
      toString: 'a',
    })
  })

  it('are planned or refused, whatever their keys hold', async () => {
    const keys = fc.constantFrom(
      ...new Set(JSON.stringify(specification).match(/(?<=")[a-z_]+(?=":\{"(type|\$ref|oneOf))/g)),
      '__proto__',
      '<<',
    )
    const words = fc.constantFrom(
      'web',
      '',
      '.',
      '/',
      './a:/b',
      'a:b:c',
      '80',
      '\0',
      '${',
      '1s',
      'host',
      '\ud800',
      -1,
      1e99,
      0.5,
      true,
      null,
    )
    const { value } = fc.letrec((tie) => ({
      value: fc.oneof(
        { maxDepth: 3 },
        words,
        fc.array(tie('value'), { maxLength: 2 }),
        fc.dictionary(keys, tie('value'), { maxKeys: 3 }),
      ),
    }))
    const service = fc.dictionary(
      fc.constantFrom(...Object.keys(specification.definitions.service.properties)),
      value,
      { maxKeys: 20, size: 'max' },
    )
    const directory = write('')
    await fc.assert(
      fc.property(service, service, fc.dictionary(keys, value, { maxKeys: 2 }), (web, over, top) => {
        writeFileSync(join(directory, 'compose.yaml'), JSON.stringify({ services: { web }, ...top }))
        writeFileSync(join(directory, 'compose.override.yaml'), JSON.stringify({ services: { web: over } }))
        attempt(directory)
      }),
    )
  })
})

it.each([
  web('configs: [c]', 'configs: { c: { file: ../secret } }'),
  web('env_file: ../secret'),
  web('volumes: ["../secret:/s:ro"]'),
  web('user: a', 'include: [{ path: more.yaml, env_file: ../secret }]'),
])('a dry run names a file from outside the project, and does not send it: %s', async (text) => {
  const directory = write(text, { '../secret': 'KEY=x', 'more.yaml': 'services: { db: { image: "${KEY}" } }' })
  const { err } = await run(['up', directory, '--dry-run'])
  expect(err).toMatch(/reads \S+secret, which is outside.*would give those files/s)
})

it.each([
  ['outside', 'conf', 'secret', web('env_file: conf')],
  ['outside', '.env', 'secret', web('environment: [KEY]')],
  ['outside', 'compose.override.yaml', 'other.yaml', web('user: a')],
  ['builtOutside', 'app', 'sub', web('build: { context: app, dockerfile: ../secret }')],
  ['builtOutside', 'Dockerfile', 'secret', web('build: .')],
] as const)('a plan lists as %s where the link %s leads, also behind a decoy', (list, link, target, text) => {
  const files = Object.entries({ secret: 'KEY=x', 'other.yaml': web('user: b'), 'sub/file': '' })
  const directory = write(
    text,
    Object.fromEntries([...files, ...files.map(([name, content]) => [`../private/${name}`, content])]),
  )
  symlinkSync('../private/sub', join(directory, 'd'))
  symlinkSync(`d/../${target}`, join(directory, link))
  expect(attempt(directory)).toHaveProperty(list, [join(directory, '../private', target)])
})

it.each(['env_file: PATH', 'build: { context: ., dockerfile: PATH }'])(
  'a path that is too long to look up does not hide where it leads: %s',
  async (key) => {
    const step = 'a'.repeat(250)
    const directory = write(web(key.replace('PATH', `${`${step}/`.repeat(17)}link`)), { '../secret': 'KEY=x' })
    symlinkSync('.', join(directory, step))
    symlinkSync('../secret', join(directory, 'link'))
    expect((await run(['up', directory, '--dry-run'])).err).toMatch(/which is outside|cannot tell where/)
  },
)
