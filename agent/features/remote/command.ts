/** `agent access-token`: the credentials with which programs outside the network use the HTTPS endpoint. */
import type { Command } from 'commander'
import { printable } from '../../base/printable.ts'
import type { CommandLine } from '../../tools/cli/command-line.ts'
import { matching, validated } from '../../tools/cli/reply-form.ts'
import { table } from '../../tools/cli/table.ts'
import type { NewToken, TokenList, TokenView } from './schemas.ts'

const ENDPOINT_OFF =
  'The HTTPS endpoint is off. Set endpoint = "0.0.0.0:7443" in the configuration, and restart the agent.'

/** Shells read the variables, so none of these needs quotes. */
const URL_PATTERN = /^https:\/\/([\w.-]+|\[[\w:.%]+\]):\d{1,5}$/
const PIN_PATTERN = /^sha256\/\/[A-Za-z0-9+/]{43}=$/
const TOKEN_PATTERN = /^UN[0-9A-F]{24}$/
const SECRET_PATTERN = /^[0-9a-f]{64}$/

export function addAccessToken(line: CommandLine): void {
  const parent = line.command({
    usage: 'access-token',
    summary: 'let programs outside the network use this agent over HTTPS',
    details:
      'Members need no token: they use --on. Elsewhere, commands that work with --on use the endpoint if AGENT_ENDPOINT_URL, AGENT_ACCESS_TOKEN and AGENT_SECRET_KEY are set, and AGENT_ENDPOINT_PIN for a generated certificate. The flags --endpoint-url, --access-token, --secret-key-file and --endpoint-pin override them.',
    examples: [['access-token ls', 'the tokens, and the endpoint’s URL and pin']],
  })
  addCreate(line, parent)
  const list = line.command({
    parent,
    usage: 'ls',
    summary: 'list the access tokens',
    examples: [['access-token ls --json', 'for scripts']],
  })
  line.asks(list, async ({ client, terminal, isJson }) => {
    const { tokens, endpoint } = await client.get<TokenList>('access-tokens')
    if (isJson) return terminal.json({ tokens, endpoint })
    const columns = ['NAME', 'MAY', 'ACCESS TOKEN', 'CREATED'].map((title) => ({ title }))
    const rows = tokens.map(({ name, may, accessToken, created }) => [name, may, accessToken, created.slice(0, 10)])
    if (rows.length === 0) terminal.print('No access tokens yet. Create one: agent access-token create NAME')
    else terminal.print(...table(columns, rows, terminal.columns))
    if (endpoint === null) return terminal.note('', ENDPOINT_OFF)
    terminal.note(
      '',
      printable(`Endpoint: ${endpoint.url}`),
      ...(endpoint.pin ? [printable(`Pin: ${endpoint.pin}`)] : []),
    )
  })
  const remove = line.command({
    parent,
    usage: 'rm <name>',
    summary: 'remove an access token, and end its requests',
    examples: [['access-token rm dashboard', 'its secret key stops working at once']],
  })
  line.asks<[string]>(remove, async ({ client, terminal, isJson }, _options, name) => {
    const token = await client.delete<TokenView>(`access-tokens/${encodeURIComponent(name)}`)
    if (isJson) terminal.json(token)
    else terminal.print(`Removed the access token ${printable(token.name)}.`)
  })
}

function addCreate(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'create <name>',
      summary: 'create an access token, and print its secret key once',
      details:
        'A token covers this whole node, in all its networks. No token can manage members, policies, keys, backups or other tokens.',
      examples: [
        ['access-token create dashboard', 'may read status and lists'],
        ['access-token create ci --admin > ci.env', 'may also make changes'],
      ],
    })
    .option('--admin', 'also allow changes, logs and content')
  line.asks<[string], { admin?: boolean }>(command, async ({ client, terminal, isJson }, { admin }, name) => {
    const token = await client.post<NewToken>('access-tokens', { name, may: admin ? 'admin' : 'read' })
    const variables = validated('access-tokens', () => variablesOf(token))
    if (isJson) return terminal.json(token)
    terminal.print(...variables)
    terminal.note('', 'Treat the secret key like a password. It is not shown again.')
    if (token.endpoint === null) terminal.note(ENDPOINT_OFF)
  })
}

function variablesOf({ endpoint, accessToken, secretKey }: NewToken): string[] {
  return [
    ...(endpoint ? [`AGENT_ENDPOINT_URL=${matching(endpoint.url, URL_PATTERN)}`] : []),
    ...(endpoint?.pin ? [`AGENT_ENDPOINT_PIN=${matching(endpoint.pin, PIN_PATTERN)}`] : []),
    `AGENT_ACCESS_TOKEN=${matching(accessToken, TOKEN_PATTERN)}`,
    `AGENT_SECRET_KEY=${matching(secretKey, SECRET_PATTERN)}`,
  ]
}
