/** Parses a URL's query for Fastify, whose own parser takes any number of keys: see protocols/numeric-keys.ts. */
import { type ParsedUrlQuery, parse } from 'node:querystring'

/** The rest are ignored. They take 4 ms at worst, with invalid escapes. */
const KEYS_MAX = 128

export function querystringParser(query: string): ParsedUrlQuery {
  return parse(query, '&', '=', { maxKeys: KEYS_MAX })
}
