/** The file of tokens with which an unattended machine joins, and which of them it has used. */
import { readFileSync } from 'node:fs'
import { basename } from 'node:path'
import { WireError } from '../../protocols/error.ts'
import { decodeToken, type Token, tokenId } from '../../protocols/membership/token.ts'
import { AgentError, reasonOf } from '../error.ts'
import { type Database, migrate } from '../state/database.ts'
import { MEMBERS_KEYS } from './keys.ts'

/** A machine is in at most sixteen networks, so a larger file is a mistake. */
const FILE_BYTES_MAX = 128 * 1024
const CREDENTIAL_FILE = `/etc/credstore/${MEMBERS_KEYS.join_file.credential}`

const SCHEMA = ['CREATE TABLE used_tokens (id BLOB PRIMARY KEY) STRICT']

export type Line = { place: string; token: Token; networkName?: string }

/** The file's tokens whose networks this node has been in. It does not join with one again after it has left. */
export class UsedTokens {
  readonly #db: Database

  constructor(db: Database) {
    migrate(db, 'used-tokens', SCHEMA)
    this.#db = db
  }

  has({ secret }: Token): boolean {
    return this.#db.prepare('SELECT 1 FROM used_tokens WHERE id = ?').get(tokenId(secret)) !== undefined
  }

  add(token: Token): void {
    if (!this.has(token)) this.#db.prepare('INSERT INTO used_tokens VALUES (?)').run(tokenId(token.secret))
  }
}

/** @throws {AgentError} `usage` */
export function readToken(text: string): Token {
  try {
    return decodeToken(text)
  } catch (cause) {
    if (!(cause instanceof WireError)) throw cause
    throw new AgentError('usage', `this is not a token: ${cause.message}`, {
      cause,
      next: 'Copy the whole line that `agent invite` printed.',
    })
  }
}

/** One token a line, optionally after `NAME=`. @throws {AgentError} `usage` */
export function tokensIn(path: string): Line[] {
  return linesOf(path).map(({ place, text }) => {
    try {
      const at = text.indexOf('=')
      return { place, token: readToken(text.slice(at + 1)), ...(at >= 0 && { networkName: text.slice(0, at).trim() }) }
    } catch (cause) {
      const next = 'Correct or remove that line, and restart the agent.'
      throw new AgentError('usage', `${place}: ${reasonOf(cause)}`, { cause, next })
    }
  })
}

/** Lines that are neither empty nor comments, with their positions. */
function linesOf(path: string): { place: string; text: string }[] {
  // The user can change only the original of systemd's copy.
  const shown =
    path.startsWith('/run/credentials/') && basename(path) === basename(CREDENTIAL_FILE) ? CREDENTIAL_FILE : path
  let content: Buffer
  try {
    content = readFileSync(path)
  } catch (cause) {
    throw new AgentError('usage', `the token file ${path} cannot be read: ${reasonOf(cause)}`, {
      cause,
      next: `Correct or remove join_file in the configuration, and restart the agent. The service cannot read root’s files or home directories: put its tokens in ${CREDENTIAL_FILE}.`,
    })
  }
  if (content.byteLength > FILE_BYTES_MAX)
    throw new AgentError('usage', `${path} is too large for a token file`, {
      next: 'Check join_file in the configuration.',
    })
  return content
    .toString('utf8')
    .split('\n')
    .map((text, at) => ({ place: `${shown}, line ${at + 1}`, text: text.trim() }))
    .filter(({ text }) => text !== '' && !text.startsWith('#'))
}
