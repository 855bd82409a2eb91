/**
 * Splits `command: sh -c "echo hi"` into words as Docker does. No shell is involved: there are quotes and backslashes, what stands in `$(…)` or
 * backticks stays as it is, and the command ends at the first operator.
 */

const ESCAPES: Readonly<Record<string, string>> = { t: '\t', n: '\n' }

/** `dropped` starts with the operator. A text instead says what is wrong. */
export function splitWords(text: string): { words: string[]; dropped?: string } | string {
  const words: string[] = []
  let word: string | undefined
  /** What ends the quotation that is open. */
  let closing: string | undefined
  let [isPlain, isAfterDollar] = [true, false]
  for (let at = 0; at < text.length; at++) {
    const character = text.charAt(at)
    const isKept = closing === '`' || closing === ')'
    const opensCommand = character === '(' && isAfterDollar
    isAfterDollar = character === '$'
    let added = character
    if (character === '\\' && closing !== "'") {
      if (++at === text.length) return 'ends with a backslash'
      const next = text.charAt(at)
      added = isKept ? `\\${next}` : (ESCAPES[next] ?? next)
      isPlain = false
    } else if (character === closing) [closing, added] = [undefined, isKept ? character : '']
    else if (closing !== undefined) {
      if (closing === ')' && character === '(') return 'has a parenthesis within $(…); put it in quotes'
    } else if (character === '"' || character === "'") [closing, added, isPlain] = [character, '', false]
    else if (character === '`' || opensCommand) closing = opensCommand ? ')' : '`'
    else if ('()'.includes(character)) return 'has a parenthesis outside quotes'
    else if (' \t\r\n;&|<>'.includes(character)) {
      const isDescriptor = '<>'.includes(character) && isPlain && /^\d+$/.test(word ?? '')
      if (word !== undefined && !isDescriptor) words.push(word)
      if (character.trim() !== '') return { words, dropped: text.slice(at) }
      ;[word, isPlain] = [undefined, true]
      continue
    }
    word = (word ?? '') + added
  }
  if (closing !== undefined) return 'has a quote that is not closed'
  return { words: word === undefined ? words : [...words, word] }
}
