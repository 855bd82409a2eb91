/** A file means what it means to Docker. The expected values are those of `docker compose config` 5.5. */
// biome-ignore-all lint/suspicious/noTemplateCurlyInString: they are compose's variables
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import * as fc from 'fast-check'
import { afterAll, describe, expect, it } from 'vitest'
import { composeFilesIn } from '../../../../../agent/features/apps/compose/names.ts'
import { respelled } from '../../../../../agent/features/apps/compose/numbers.ts'
import { type Plan, planProject } from '../../../../../agent/features/apps/compose/plan.ts'

type Files = Record<string, string>

const root = mkdtempSync(join(tmpdir(), 'undernet-compose-'))
afterAll(() => rmSync(root, { recursive: true }))

const web = (keys: string) => `services: { web: { image: a, ${keys} } }`

/** `@` in a variable or an env file's name stands for the project's directory. */
function attempt(files: Files, variables: Files = {}, named?: string[]) {
  const directory = join(mkdtempSync(join(root, 'p')), 'My.Blog')
  for (const [name, content] of Object.entries(files)) {
    mkdirSync(dirname(join(directory, name)), { recursive: true })
    writeFileSync(join(directory, name), content)
  }
  const placed = (text: string) => text.replaceAll('@', directory)
  const environment = Object.fromEntries(Object.entries(variables).map(([name, value]) => [name, placed(value)]))
  const given = { environment, envFiles: named?.map(placed) }
  return planProject({ files: composeFilesIn(directory, given), ...given })
}

function planOf(...given: Parameters<typeof attempt>): Plan {
  const plan = attempt(...given)
  if ('refusals' in plan) throw new Error(JSON.stringify(plan.refusals))
  return plan
}

const appOf = (...given: Parameters<typeof attempt>) => planOf(...given).services[0]?.app

describe('the choice of files', () => {
  const files = {
    'compose.yaml': web('user: "${WHO:-main}", hostname: "${HOST:-none}"'),
    'docker-compose.override.yml': web('working_dir: /dev'),
    'prod.yaml': web('working_dir: /prod'),
    'sub/other.yaml': web('user: $WHO, hostname: $HOST'),
    'sub/.env': 'WHO=sub\nHOST=sub',
    'a.env': 'WHO=a\nHOST=a',
    'b.env': 'WHO=b$WHO',
  }

  it.each<[string, Files, string[] | undefined, object]>([
    ['', {}, undefined, { directory: '/dev' }],
    ['COMPOSE_FILE=compose.yaml:prod.yaml', {}, undefined, { directory: '/prod' }],
    [
      'COMPOSE_FILE=none',
      { COMPOSE_FILE: 'compose.yaml,prod.yaml', COMPOSE_PATH_SEPARATOR: ',' },
      [],
      { directory: '/prod' },
    ],
    ['COMPOSE_FILE=sub/other.yaml\nWHO=top', {}, undefined, { user: 'top', hostname: 'sub' }],
    ['WHO=dot', {}, ['@/a.env', '@/b.env'], { user: 'ba', hostname: 'a' }],
    ['WHO=dot', { COMPOSE_ENV_FILES: '@/a.env,@/b.env' }, undefined, { user: 'ba', hostname: 'a' }],
    ['WHO=dot', { COMPOSE_DISABLE_ENV_FILE: '1' }, undefined, { user: 'main' }],
  ])('follows the .env %j, the environment %j and the env files %j', (dot, variables, named, app) => {
    expect(appOf({ ...files, '.env': dot }, variables, named)).toMatchObject(app)
  })

  it('names a file from outside the project that its .env has chosen', () => {
    const plan = planOf({ '.env': 'COMPOSE_FILE=../other/compose.yaml', '../other/compose.yaml': web('') })
    expect(plan.outside).toEqual([expect.stringMatching(/other\/compose.yaml$/)])
  })

  it('reads profiles, the project’s name and what to do with orphans', () => {
    const text = web('profiles: [b], user: $COMPOSE_PROJECT_NAME')
    const plan = planOf({ 'compose.yaml': text, '.env': 'COMPOSE_PROFILES=a, b\nCOMPOSE_REMOVE_ORPHANS=true' })
    expect(plan).toMatchObject({ services: [{ app: { user: 'myblog' } }], removesOrphans: true })
  })
})

describe('a service', () => {
  it.each<[string, object]>([
    ['command: [""], user: ":"', { command: [''], user: '0' }],
    ['restart: "on-failure:3"', { restart: 'on-failure', restartsMax: 3 }],
    ['deploy: { restart_policy: { condition: on-failure, max_attempts: 2 } }', { restartsMax: 2 }],
    ['healthcheck: { retries: 9, start_period: 0.5d }', { healthTiming: { retries: 9, startMs: 43_200_000 } }],
    ['domainname: example.org', { hostname: 'web.example.org' }],
    ['logging: { driver: none }', { noLog: true }],
    [
      'devices: ["/dev/a:/dev/b", "/dev/c:/dev/b:rwm", "/dev/d:/dev/d:r"]',
      { devices: ['/dev/c:/dev/b', '/dev/d:/dev/d:r'] },
    ],
    ['label_file: x.env, labels: { B: own }', { labels: { A: 'file', B: 'own', C: 'own.' } }],
    ['env_file: x.env, environment: { A: , B: own }', { variables: { B: 'own', C: 'own.' }, unsetVariables: ['A'] }],
    ['env_file: [{ path: raw.env, format: raw }]', { variables: { A: ` "$B" # c `, B: "'" } }],
  ])('with %s', (keys, app) => {
    const files = {
      'x.env': `A=file\nB=${keys.startsWith('label') ? 'own' : 'file'}\nC=$B.`,
      'raw.env': `# c\n  A= "$B" # c \r\nB='\nUNSET`,
    }
    expect(appOf({ 'compose.yaml': web(keys), ...files })).toEqual(expect.objectContaining(app))
  })

  it.each([
    [web('command: "a && b"'), 'ends before the &'],
    [web('environment: { VERSION: 3.10 }'), 'put it in quotes'],
  ])('gets a note where Docker’s meaning may surprise: %s', (text, note) => {
    expect(planOf({ 'compose.yaml': text }).notes).toMatchObject([{ message: expect.stringContaining(note) }])
  })

  it('is merged by where a key stands, not by its name', () => {
    const service = (keys: string) => `services: { command: { image: a, ${keys} }, dns: { image: a } }`
    const { services } = planOf({
      'compose.yaml': service(
        'user: a, environment: { dns: a, B: b }, extra_hosts: { h: 192.0.2.1 }, depends_on: { dns: { condition: service_healthy, required: false } }',
      ),
      'compose.override.yaml': service('environment: { dns: b, B: }, extra_hosts: ["h:192.0.2.2"], depends_on: [dns]'),
    })
    expect(services[1]?.needs).toEqual([{ service: 'dns', condition: 'started' }])
    expect(services[1]?.app).toMatchObject({
      user: 'a',
      variables: { dns: 'b' },
      unsetVariables: ['B'],
      hosts: [{ address: '192.0.2.1' }, { address: '192.0.2.2' }],
    })
  })

  it.each([
    ['command: "echo (a)"', 'command', 'parenthesis outside quotes'],
    ['restart: "always:3"', 'restart', 'only on-failure takes a number'],
    ['devices: ["/dev/a:b"]', 'devices[0]', 'must be like'],
    ['logging: { driver: gelf }', 'logging', 'only `none`'],
    ['env_file: [{ path: compose.yaml, format: toml }]', 'env_file[0].format', 'must be raw'],
    ['build: { dockerfile: a, dockerfile_inline: b }', 'build.dockerfile_inline', 'cannot be combined'],
    ['build: { additional_contexts: { a: "service:b" } }', 'build.additional_contexts.a', 'must be a directory'],
    ['build: { secrets: [a] }', 'build.secrets[0]', 'there is no a'],
    ['build: { ssh: [default] }', 'build.ssh', 'is not supported'],
  ])('is refused with %s', (keys, key, message) => {
    expect(attempt({ 'compose.yaml': web(keys) })).toHaveProperty(
      'refusals',
      expect.arrayContaining([
        expect.objectContaining({ key: `services.web.${key}`, line: 1, message: expect.stringContaining(message) }),
      ]),
    )
  })

  it('is built from its Dockerfile, also beside a Containerfile', () => {
    const files = { 'compose.yaml': 'services: { web: { build: . } }', Dockerfile: '', Containerfile: '' }
    expect(planOf(files).services[0]?.build?.file).toBe('Dockerfile')
  })
})

describe('a number without quotes', () => {
  it.each(
    Object.entries({
      '1.10': '1.1',
      '010': '8',
      '089': '89',
      '0x10': '16',
      '1_000': '1000',
      '1e3': '1000',
      '0.00001': '1e-05',
      '100000000.0': '1e+08',
      '9007199254740993': '9007199254740993',
      '1.2.3': undefined,
    }),
  )('turns from %s into %s', (written, text) => expect(respelled(written)).toBe(text))

  it('keeps its value', async () => {
    await fc.assert(
      fc.property(
        fc.double({ noNaN: true, noDefaultInfinity: true }),
        (value) => Number(respelled(String(value))) === value,
      ),
    )
  })
})
