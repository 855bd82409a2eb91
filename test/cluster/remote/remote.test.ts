/** Another machine's API: by --on for members, and by the HTTPS endpoint for programs with an access token. */
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { writeFileSync } from 'node:fs'
import { connect } from 'node:tls'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { AuditEntry } from '../../../agent/engine/credentials/audit/audit-events.ts'
import type { PublishResult } from '../../../agent/features/artifacts/schemas.ts'
import type { NetworkDetail } from '../../../agent/features/network-admin/schemas.ts'
import { endpointClient } from '../../../agent/features/remote/endpoint-client.ts'
import { memberClient } from '../../../agent/features/remote/member-client.ts'
import type { NewToken } from '../../../agent/features/remote/schemas.ts'
import type { Status } from '../../../agent/features/status/schemas.ts'
import type { Client } from '../../../agent/tools/api/client.ts'
import { Terminal } from '../../../agent/tools/cli/terminal.ts'
import { collect, failure, never } from '../../agent/tools/api/asking.ts'
import { freePort, type RealAgent, run, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { allSee, invite, joinWith, Lab, refuses, says } from '../members.ts'

type Document = { paths: Record<string, Record<string, { security?: { sigv4: string[] }[] }>> }

let lab: Lab
let nas: RealAgent
let laptop: RealAgent
let onNas: Client
let url: string

const configure = (text: string) => writeFileSync(lab.path('nas.toml'), text)
const allow = (verb: string, network = 'home') => says(nas, 'allow', 'laptop', verb, '--network', network)

/** Resolves once the audit log is being followed, to the error that ends it. */
async function following(client: Client): Promise<{ ended: Promise<unknown> }> {
  const talk = await client.webSocket('audit', { follow: 'true', limit: 0 }, never)
  return { ended: failure(collect(talk)) }
}

beforeAll(async () => {
  lab = await Lab.open()
  const address = `127.0.0.1:${await freePort()}`
  url = `https://${address}`
  configure('')
  const flags = ['--endpoint', address, '--config', lab.path('nas.toml')]
  ;[nas, laptop] = await Promise.all([lab.start({ name: 'nas', flags }), lab.start({ name: 'laptop' })])
  await nas.client.post('networks', { name: 'home' })
  await joinWith(laptop, await invite(nas))
  await allSee([nas, laptop], ['nas', 'laptop'])
  onNas = await memberClient(laptop.client, 'nas')
})
afterAll(() => lab[Symbol.asyncDispose]())

describe('--on', () => {
  it('is refused by default, with a command that allows it', async () => {
    const { code, stderr } = await laptop.run('--on', 'nas', 'status')
    expect(code, stderr).toBe(4)
    const [, command = ''] = /`agent (allow laptop api:read[^`]*)`/.exec(stderr) ?? []
    await says(nas, ...command.split(' '))
    expect(await says(laptop, '--on=nas', 'status')).toMatch(/^nas /)
    expect((await laptop.json<Status>('status', '--on', 'nas.home')).name).toBe('nas')
  })

  it('explains what cannot work', async () => {
    expect(await refuses(laptop, '--on', 'nas', 'install')).toContain('`agent install` only works on the machine')
    expect(await refuses(laptop, '--on', 'nas', 'start')).toContain('`agent start` only works on the machine')
    expect(await failure(memberClient(laptop.client, 'pi'))).toMatchObject({ code: 'not-found' })
  })

  it('serves each route by its right, and the others to nobody', async () => {
    const { paths } = JSON.parse(JSON.stringify(await nas.client.get('openapi.json'))) as Document
    const routes = Object.entries(paths).flatMap(([path, methods]) =>
      Object.entries(methods).map(([method, { security }]) => ({ method, path, right: security?.[0]?.sigv4[0] })),
    )
    const refusals = async (right: string | undefined) => {
      const messages = []
      for (const { method, path } of routes.filter((one) => one.right === right))
        messages.push(
          (await failure(onNas[method as 'get'](path.slice('/v1/'.length).replace(/[{}]/g, ''), {}))).message,
        )
      return messages
    }
    expect(new Set(await refusals('admin'))).toEqual(new Set(['laptop does not have api:admin on nas']))
    await allow('api:admin')
    for (const message of await refusals(undefined)) expect(message).toContain('is not available from another machine')
    const served = routes.filter(({ right }) => right !== undefined).map(({ method, path }) => `${method} ${path}`)
    expect(
      served.filter((one) =>
        /backup|root|invitations|join|revoke|delegate|tokens|v1\/on|forward|put \/v1\/policy/.test(one),
      ),
    ).toEqual([])
  })

  it('carries large bodies both ways', async () => {
    const bytes = randomBytes(6 * 1024 * 1024)
    const chunks = (async function* () {
      yield bytes
    })()
    const { artifact } = await onNas.upload<PublishResult>('upload', { name: 'big', type: 'file' }, chunks, never)
    const events = await collect(
      onNas.events<{ type: string; result: { parts: { digest: string }[] } }>('fetch', { ref: artifact.cid }, never),
    )
    const parts = events.at(-1)?.result.parts ?? []
    expect(Buffer.concat(await collect(onNas.download(`blobs/${parts[0]?.digest}`, never))).equals(bytes)).toBe(true)
  })

  it('cuts open requests when the grant goes, and audits them', async () => {
    const { ended } = await following(onNas)
    const lines = onNas.lines('audit', { follow: 'true' }, never)
    await lines.next()
    await says(nas, 'deny', 'laptop', 'api:admin')
    expect(await ended).toMatchObject({ message: 'the connection to nas was cut' })
    expect(await failure(collect(lines))).toMatchObject({ message: 'the connection to nas was cut' })
    const entries = await collect(nas.client.lines<AuditEntry>('audit', { limit: 1_000 }, never))
    expect(entries).toContainEqual(
      expect.objectContaining({ event: 'api.admin', name: 'laptop', why: 'GET /v1/audit' }),
    )
    expect(entries).toContainEqual(expect.objectContaining({ event: 'access.refused', name: 'laptop' }))
    await allow('api:admin')
  })

  it('audits the route however its path is spelled, and requests that are only for the machine itself', async () => {
    await failure(onNas.delete(`services/${'%61'.repeat(90)}`))
    await failure(onNas.post('backup', {}))
    const entries = await collect(nas.client.lines<AuditEntry>('audit', { limit: 1_000 }, never))
    expect(entries.filter(({ name }) => name === 'laptop').map(({ why }) => why)).toEqual(
      expect.arrayContaining([
        `DELETE /v1/services/${'a'.repeat(90)}`,
        'POST /v1/backup is not available from another machine',
      ]),
    )
  })

  it('audits who made a change, and by which route, after a flood of other requests', async () => {
    for (let nth = 0; nth < 150; nth++) await failure(onNas.delete(`pins/x${nth}`))
    await failure(onNas.delete('services/none'))
    const entries = await collect(nas.client.lines<AuditEntry>('audit', { limit: 1_000 }, never))
    expect(entries.findLast(({ why }) => why?.startsWith('DELETE /v1/services/'))).toMatchObject({
      event: 'api.admin',
      name: 'laptop',
      peerId: expect.stringMatching(/^12D3/),
      why: 'DELETE /v1/services/:name (too many to list)',
    })
  })

  it('obeys the limit in the node’s own configuration, and does not quote that to readers', async () => {
    configure('member_api = "hunter2"')
    const { warnings } = await onNas.get<Status>('status')
    expect(warnings.map(({ code }) => code)).toContain('config.invalid')
    expect(JSON.stringify(warnings)).not.toContain('hunter2')
    configure('member_api = "read"')
    await nas.client.post('config/reload', {})
    expect((await failure(onNas.post('gc', {}))).message).toBe('nas does not accept api:admin from any member')
    await onNas.get('status')
    configure('')
    await nas.client.post('config/reload', {})
  })

  it('shows readers no path of a health check', async () => {
    configure('services = ["lost=9?check=http:/hunter2&network=nowhere"]')
    await nas.client.post('config/reload', {})
    await nas.client.post('services', { name: 'wiki', port: 9, check: 'http:/health?token=hunter2' })
    expect(JSON.stringify(await nas.client.get('services/wiki'))).toContain('hunter2')
    const seen = JSON.stringify(await Promise.all(['status', 'services', 'services/wiki'].map((one) => onNas.get(one))))
    expect(seen).toContain('service.no-network')
    expect(seen).not.toContain('hunter2')
    configure('')
    await nas.client.post('config/reload', {})
    await nas.client.delete('services/wiki')
  })

  it('bounds the streams of a member', async () => {
    const open = () => onNas.webSocket('audit', { follow: 'true', limit: 0 }, never)
    using held = new DisposableStack()
    const refusal = await failure(
      (async () => {
        for (let count = 0; count <= 32; count++) held.use(await open())
      })(),
    )
    expect(refusal.message).toBe('nas closed the connection without answering')
  })

  it('shows and changes nothing of another network, unless that grants it too', async () => {
    const { ended } = await following(
      await until(
        () =>
          onNas.get('status').then(
            () => onNas,
            () => undefined,
          ),
        { what: 'a free stream' },
      ),
    )
    const { id } = await nas.client.post<NetworkDetail>('networks', { name: 'secret' })
    expect(await ended).toMatchObject({ code: 'failed' })
    await nas.client.post('services', { name: 'payroll', port: 9, proto: 'tcp', network: 'secret' })
    const { paths } = await onNas.get<Document>('openapi.json')
    const answers: unknown[] = [await collect(onNas.lines('audit', { limit: 1_000 }, never))]
    for (const path of Object.keys(paths).filter((one) => paths[one]?.get !== undefined && one !== '/v1/audit')) {
      const target = path.slice('/v1/'.length).replace('{network}', id.slice(0, 12)).replace(/{\w+}/, 'nas')
      for (const query of [{}, { network: id.slice(0, 12) }, { network: 'nowhere' }])
        answers.push(await onNas.get(target, query).catch(({ message, next }) => ({ message, next })))
    }
    expect(JSON.stringify(answers)).not.toMatch(new RegExp(`secret|payroll|${id}`))
    expect(await says(laptop, '--on', 'nas', 'status')).toContain('home: this node is nas')
    expect((await failure(onNas.delete('services/payroll'))).message).toContain('in every network that nas is in')

    await joinWith(laptop, await invite(nas, '--network', 'secret'))
    await allSee([nas], ['nas', 'laptop'], 'secret')
    expect(await failure(onNas.delete('services/payroll'))).toMatchObject({ code: 'not-allowed' })
    await allow('api:admin', 'secret')
    await onNas.delete('services/payroll', { network: 'secret' })
  })

  it('stays with the default network although another grants more', async () => {
    await using tv = await lab.start({ name: 'tv' })
    await joinWith(tv, await invite(nas, '--network', 'home'))
    await joinWith(tv, await invite(nas, '--network', 'secret'))
    await says(nas, 'allow', 'tv', 'api:read', '--network', 'home')
    await says(nas, 'allow', 'tv', 'api:admin', '--network', 'secret')
    await expect.poll(() => says(tv, 'policy', 'show', '--network', 'secret')).toContain('# tv')
    const { id } = await tv.client.get<NetworkDetail>('networks/home')
    await expect.poll(() => tv.client.get('on', { member: 'nas' })).toMatchObject({ network: id })
  })

  it('cuts a member that is revoked', async () => {
    const { ended } = await following(onNas)
    await nas.client.post('members/laptop/revoke', { network: 'home' })
    expect(await ended).toMatchObject({ code: 'failed' })
  })

  it('does not hand the machine to a further network when the first is left', async () => {
    await using pc = await lab.start({ name: 'pc', flags: ['--config', lab.path('nas.toml')] })
    await pc.client.post('networks', { name: 'own' })
    await joinWith(pc, await invite(nas, '--network', 'secret'))
    await says(nas, 'allow', 'nas', 'api:admin', '--network', 'secret')
    await says(pc, 'network', 'leave', 'own', '--force')
    const collects = async () => (await memberClient(nas.client, 'pc')).post('gc', {})
    await expect.poll(async () => (await failure(collects())).message).toContain('secret is not its first network')
    configure(`trusted_networks = ["${(await pc.client.get<NetworkDetail>('networks/secret')).id}"]`)
    await pc.client.post('config/reload', {})
    await collects()
    configure('')
  })
})

describe('the HTTPS endpoint', () => {
  const create = (name: string, may: string) => nas.client.post<NewToken>('access-tokens', { name, may })
  const clientFor = ({ accessToken, secretKey, endpoint }: NewToken, changes = {}) =>
    endpointClient(
      { url, accessToken, secretKey, secretKeyFile: undefined, pin: endpoint?.pin ?? undefined, ...changes },
      new Terminal(),
    )
  const curl = async ({ accessToken, secretKey, endpoint }: NewToken, path: string, ...flags: string[]) => {
    const signing = ['--aws-sigv4', 'aws:amz:undernet:agent', '--user', `${accessToken}:${secretKey}`]
    return await run('curl', ['-sk', '--pinnedpubkey', endpoint?.pin ?? '', ...signing, ...flags, `${url}/v1/${path}`])
  }

  it('serves the command line, by the variables that creating a token prints or by flags', async () => {
    const printed = await says(nas, 'access-token', 'create', 'dashboard')
    const env = Object.fromEntries(printed.split('\n').map((line) => line.split(/=(.*)/))) as Record<string, string>
    const [node = '', entry = ''] = lab.command
    const agent = (variables: object, ...args: string[]) => run(node, [entry, ...args], { ...lab.env, ...variables })
    expect((await agent(env, 'status')).stdout).toMatch(/^nas /)
    expect((await agent(env, 'invite')).stderr).toContain('not with AGENT_ENDPOINT_URL')
    const flags = Object.entries({
      '--endpoint-url': url,
      '--endpoint-pin': env.AGENT_ENDPOINT_PIN,
      '--access-token': env.AGENT_ACCESS_TOKEN,
      '--secret-key-file': lab.file('secret', `${env.AGENT_SECRET_KEY}\n`),
    }).flat() as string[]
    expect(await agent({}, ...flags, 'gc')).toMatchObject({ code: 4, stderr: expect.stringContaining('may only read') })
    expect(await says(nas, 'access-token', 'ls', '--json')).not.toContain(env.AGENT_SECRET_KEY)
    const audited = await collect(nas.client.lines('audit', { limit: 10_000 }, never))
    expect(JSON.stringify(audited) + nas.log.join()).not.toContain(env.AGENT_SECRET_KEY)
  })

  it('refuses a wrong secret, and is not trusted without the right pin', async () => {
    const token = await create('wrong', 'admin')
    const refusal = async (changes: object) => (await failure((await clientFor(token, changes)).get('status'))).message
    expect(await refusal({ secretKey: 'guess' })).toContain('the signature does not match')
    expect(await refusal({ pin: 'sha256//other' })).toContain('does not match the pin')
    expect(await refusal({ pin: undefined })).toContain('is not trusted')
    expect((await failure((await clientFor(token)).get('access-tokens'))).message).toContain('not available')
  })

  it('streams over a WebSocket until the token is removed', async () => {
    const client = await clientFor(await create('logs', 'admin'))
    expect(await collect(await client.webSocket('audit', { limit: 2 }, never))).toHaveLength(2)
    const { ended } = await following(client)
    await nas.client.delete('access-tokens/logs')
    expect(await ended).toMatchObject({ code: 'failed' })
    expect(await failure(following(client))).toMatchObject({ code: 'not-allowed' })
  })

  it.each([
    ['POST /v1/upload', 403],
    ['POST /%zz', 400],
  ])('answers a stranger’s %s without waiting for its body, and hangs up', async (line, status) => {
    const socket = connect({ host: '127.0.0.1', port: Number(new URL(url).port), rejectUnauthorized: false })
    socket.write(`${line} HTTP/1.1\r\nhost: nas\r\ncontent-length: 1000000000\r\n\r\n`)
    const [[reply]] = await Promise.all([once(socket, 'data'), once(socket, 'close')])
    expect(String(reply)).toMatch(new RegExp(`^HTTP/1.1 ${status}.*connection: close`, 's'))
  })

  it('works with curl, and refuses a replay even after a restart', needs('curl'), async () => {
    const token = await create('curl', 'admin')
    const json = async (path: string, ...flags: string[]) =>
      JSON.parse((await curl(token, path, ...flags)).stdout) as unknown
    expect(await json('openapi.json')).toHaveProperty('components.securitySchemes.sigv4')
    expect(await json('gc', '--json', '{"dryRun":true}')).not.toHaveProperty('error')
    expect(await json('artifacts/nas%2Fbig?network=home')).toMatchObject({ name: 'big' })
    expect(await json('search?q=big&limit=1')).toHaveProperty('artifacts')
    const upload = ['-H', 'content-type: application/octet-stream', '-H', 'x-amz-content-sha256: UNSIGNED-PAYLOAD']
    expect(await json('upload?name=note&network=home&type=file', ...upload, '--data-binary', 'hello')).toHaveProperty(
      'artifact',
    )
    expect(await json('gc', '--json', `"${'x'.repeat(70_000)}"`)).toMatchObject({ error: { code: 'usage' } })

    const { stderr } = await curl(token, 'status', '-v', '-H', 'X-Amz-Nonce: 1')
    const sent = [...stderr.matchAll(/^> ((?:Authorization|X-Amz-\w+): .*?)\r?$/gm)].flatMap(([, line = '']) => [
      '-H',
      line,
    ])
    nas = await lab.restart(nas)
    expect((await run('curl', ['-sk', ...sent, `${url}/v1/status`])).stdout).toContain('has already been used')
    expect(await json('status')).toMatchObject({ name: 'nas' })
  })

  it(
    'presents the owner’s certificate after a reload, and keeps it if the next is broken',
    needs('openssl', 'curl'),
    async () => {
      const pem = lab.path('own.pem')
      const subject = ['-subj', '/CN=nas', '-addext', 'subjectAltName=IP:127.0.0.1']
      const made = await run('openssl', ['req', '-x509', '-newkey', 'ed25519', '-nodes', '-keyout', '-', ...subject])
      writeFileSync(pem, made.stdout)
      configure(`endpoint_cert = "${pem}"`)
      await nas.client.post('config/reload', {})
      configure(`endpoint_cert = "${lab.file('broken.pem', 'no')}"`)
      expect((await failure(nas.client.post('config/reload', {}))).message).toContain('broken.pem')
      expect((await run('curl', ['-s', '--cacert', pem, `${url}/v1/status`])).stdout).toContain('no valid signature')
    },
  )
})
