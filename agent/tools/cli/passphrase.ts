/** Reads a passphrase from a hidden prompt or a file. Never from an argument or environment variable, which other processes and logs can see. */

import { AgentError } from '../../base/error.ts'
import { printable } from '../../base/printable.ts'
import { decodeText, encodingFault } from '../../base/user-text.ts'
import type { Terminal } from './terminal.ts'
import { readBytes } from './text-input.ts'

/** A shorter passphrase could be guessed. */
const LENGTH_MIN = 8
const LENGTH_MAX = 1_024
const FILE_BYTES_MAX = 4 * LENGTH_MAX
/** Attempts at entering a new passphrase. */
const TRIES_MAX = 3

export const PASSPHRASE_FILE = [
  '--passphrase-file <file>',
  'read the passphrase from the first line of this file',
] as const

/** The spellings to try, the likeliest first. @throws {AgentError} `usage` */
export async function knownPassphrases(terminal: Terminal, file: string | undefined): Promise<string[]> {
  const distinct = (...spellings: string[]) => [...new Set(spellings)].filter((one) => one !== '')
  if (file !== undefined) {
    const bytes = await readBytes(file, terminal, FILE_BYTES_MAX)
    // Exports and backups exist that were sealed with the line as it stands, with its byte order mark and trailing spaces.
    const spellings = distinct(passphraseIn(bytes), bytes.toString().split(/\r?\n/)[0] ?? '')
    if (spellings.length === 0) throw emptyFile(file)
    return spellings
  }
  needSomebody(terminal)
  const typed = await terminal.ask('Passphrase:', { isSecret: true })
  if (typed === '') throw new AgentError('usage', 'no passphrase was given')
  return distinct(typed, typed.trimEnd())
}

/** Asks twice, because a typo would make the key unrecoverable. @throws {AgentError} `usage` */
export async function newPassphrase(terminal: Terminal, file: string | undefined): Promise<string> {
  if (file !== undefined) {
    const passphrase = passphraseIn(await readBytes(file, terminal, FILE_BYTES_MAX))
    if (passphrase === '') throw emptyFile(file)
    // Not a refusal, since a file of random bytes is a good passphrase.
    if (encodingFault(passphrase) !== undefined)
      terminal.note(`${printable(file)} is not UTF-8 text, so its passphrase cannot be typed. Keep that very file.`)
    return checked(passphrase)
  }
  needSomebody(terminal)
  for (let tries = 0; tries < TRIES_MAX; tries++) {
    const passphrase = await terminal.ask(`New passphrase (at least ${LENGTH_MIN} characters):`, { isSecret: true })
    if (passphrase.length < LENGTH_MIN) {
      terminal.note(`That is shorter than ${LENGTH_MIN} characters.`)
      continue
    }
    if (passphrase === (await terminal.ask('Repeat the passphrase:', { isSecret: true }))) return checked(passphrase)
    terminal.note('The passphrases do not match.')
  }
  throw new AgentError('usage', 'no passphrase was set', { next: 'Nothing was changed: run the command again.' })
}

function passphraseIn(bytes: Uint8Array): string {
  return decodeText(bytes).split('\n')[0]?.trimEnd() ?? ''
}

function emptyFile(file: string): AgentError {
  return new AgentError('usage', `the first line of ${file} is empty`, { next: 'It must contain the passphrase.' })
}

function checked(passphrase: string): string {
  if (passphrase.length >= LENGTH_MIN && passphrase.length <= LENGTH_MAX) return passphrase
  throw new AgentError('usage', `a passphrase must have ${LENGTH_MIN} to ${LENGTH_MAX} characters`)
}

function needSomebody(terminal: Terminal): void {
  if (terminal.canAsk) return
  throw new AgentError('usage', 'a passphrase is needed, and there is no terminal to ask for it', {
    next: 'Give --passphrase-file FILE.',
  })
}
