/** The file of tokens with which an unattended machine joins, and which of them it has used. */
import { readFileSync } from 'node:fs'
import { basename } from 'node:path'
import { WireError } from '../../../protocols/error.ts'
import { decodeToken, type Token, tokenId } from '../../../protocols/membership/token.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { decodeText } from '../../base/user-text.ts'
import { type Database, migrate } from '../../engine/state/database.ts'
import { MEMBERS_KEYS } from './keys.ts'
import { pastedTokens } from './pasted-tokens.ts'

/** A machine is in at most sixteen networks, so a larger file is a mistake. */
const FILE_BYTES_MAX = 128 * 1024
const CREDENTIAL_FILE = `/etc/credstore/${MEMBERS_KEYS.join_file.credential}`

const SCHEMA = ['CREATE TABLE used_tokens (id BLOB PRIMARY KEY) STRICT']

export type Line = { place: string; token: Token; networkName?: string | undefined }
/** A line without a usable token, or a file that cannot be read. */
export type Fault = { message: string; next: string; isGone?: boolean }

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

/** The tokens, each optionally after `NAME=`, and the faults, in the order of the file. */
export function readJoinFile(path: string): (Line | Fault)[] {
  let content: Buffer
  try {
    content = readFileSync(path)
  } catch (error) {
    const message = `the token file ${path} cannot be read: ${reasonOf(error)}`
    const next = `Correct or remove join_file in the configuration, and restart the agent. The service cannot read root’s files or home directories: put its tokens in ${CREDENTIAL_FILE}.`
    return [{ message, next, isGone: (error as NodeJS.ErrnoException).code === 'ENOENT' }]
  }
  if (content.byteLength > FILE_BYTES_MAX)
    return [{ message: `${path} is too large for a token file`, next: 'Check join_file in the configuration.' }]
  // The user can change only the original of systemd's copy.
  const shown =
    path.startsWith('/run/credentials/') && basename(path) === basename(CREDENTIAL_FILE) ? CREDENTIAL_FILE : path
  const next = 'Correct or remove that line, and restart the agent.'
  return pastedTokens(decodeText(content), (text) => typeof tokenOrReason(text) !== 'string').map((pasted) => {
    const place = `${shown}, line ${pasted.line}`
    if (pasted.fault !== undefined) return { message: `${place} ${pasted.fault}`, next }
    const token = tokenOrReason(pasted.token)
    if (typeof token === 'string') return { message: `${place}: ${token}`, next }
    return { place, token, networkName: pasted.networkName }
  })
}

function tokenOrReason(text: string): Token | string {
  try {
    return readToken(text)
  } catch (error) {
    return reasonOf(error)
  }
}
