/** Scripts rely on the local API. If a change to it is meant, update the list with `npm test -- api-surface --update`. */
import { expect, it } from 'vitest'
import { RealAgent } from '../../support/agents.ts'

/** The names of the fields and parameters below a part of the document, each with its path. */
function namesIn(part, path = '') {
  if (typeof part !== 'object' || part === null) return []
  if (typeof part.name === 'string' && part.in !== undefined) return [part.name]
  return Object.entries(part).flatMap(([key, inner]) =>
    key === 'properties'
      ? Object.entries(inner).flatMap(([name, field]) => {
          const below = namesIn(field, `${path}${name}.`)
          return below.length > 0 ? below : `${path}${name}`
        })
      : namesIn(inner, path),
  )
}

it('keeps its endpoints, their rights, and the fields of their requests and replies', async () => {
  await using agent = await RealAgent.start({ name: 'one' })
  const { paths } = await agent.client.get('openapi.json')
  const list = (part) => [...new Set<string>(namesIn(part))].sort().join(' ')
  const operations = Object.entries(paths).flatMap(([path, methods]) =>
    Object.entries(methods).map(([method, { security, responses, ...request }]) =>
      [
        `${path} ${method.toUpperCase()} (${security?.[0]?.sigv4[0] ?? 'local'})`,
        `  takes ${list(request)}`,
        `  gives ${list(responses)}`,
      ]
        .filter((line) => !line.endsWith(' '))
        .join('\n'),
    ),
  )
  await expect(`${operations.sort().join('\n')}\n`).toMatchFileSnapshot('api-surface.txt')
})
