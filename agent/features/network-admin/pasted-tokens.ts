/** Finds invitation tokens in text as people paste it: in quotes, after a prompt or `agent join`, quoted in a mail, or wrapped over several lines. */
import { encodingFault, splitLines } from '../../base/user-text.ts'

/** Comments, Markdown's fences, quotes, and the invisible characters that chat programs insert. */
const DECORATION = /(?:^|\s)#.*|^\s*```[a-z]{0,10}\s*$|["'`‘’“”„«»\p{Cf}]/gu
/** A mail's quoting, a shell's prompt, and the command. No prompt holds a token. */
const LEAD = /^[>\s]*(?:(?:(?!un1)[^=]){0,200}[$%❯#>]\s)?\s*(?:sudo\s+)?(?:(?:\S{0,200}\/)?agent\s+join\b\s*)?/
const START = /^(?:([^\s=]+)\s*=\s*)?(un1.*)$/i
/** The alphabet of tokens has no 1, so no piece can look like a token's start. */
const PIECE = /^[a-z\d\s]+$/i

/** `fault` continues a sentence that starts with the line's place. It never repeats the line, which may be a secret. */
export type Pasted =
  { line: number; token: string; networkName: string | undefined; fault?: never } | { line: number; fault: string }

/** Each token, and each line that is neither part of a token, a comment nor empty. A token for which `isWhole` holds takes no further lines. */
export function pastedTokens(text: string, isWhole: (token: string) => boolean = () => false): Pasted[] {
  const found: Pasted[] = []
  for (const [at, written] of splitLines(text).entries()) {
    const rest = written
      .replace(DECORATION, '')
      .replace(LEAD, '')
      .replace(/#.*/, '')
      .trimEnd()
      .replace(/[\\.,;]$/, '')
    if (rest === '') continue
    const [, networkName, letters = rest] = START.exec(rest) ?? []
    const [line, last, piece] = [at + 1, found.at(-1), letters.replaceAll(/\s/g, '')]
    const isStart = START.test(rest)
    if (isStart && PIECE.test(letters)) found.push({ line, token: piece, networkName })
    else if (isStart)
      found.push({ line, fault: 'is not a token: tokens have only letters and digits, and only a comment may follow' })
    else if (PIECE.test(rest) && last !== undefined && last.fault === undefined && !isWhole(last.token))
      last.token += piece
    else found.push({ line, fault: encodingFault(rest) ?? 'is not a token: tokens begin with un1' })
  }
  return found
}
