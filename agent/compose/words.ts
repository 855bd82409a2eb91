/** Splits `command: sh -c "echo hi"` into words as Docker does: a shell's quotes and backslashes, and nothing else. */

/** Undefined if a quote is not closed. */
export function splitWords(text: string): string[] | undefined {
  const words: string[] = []
  let word: string | undefined
  let quote: string | undefined
  for (let at = 0; at < text.length; at++) {
    const character = text.charAt(at)
    if (character === '\\' && quote !== "'") word = (word ?? '') + text.charAt(++at)
    else if (character === quote) quote = undefined
    else if (quote === undefined && (character === '"' || character === "'")) [quote, word] = [character, word ?? '']
    else if (quote !== undefined || !' \t\r\n'.includes(character)) word = (word ?? '') + character
    else if (word !== undefined) {
      words.push(word)
      word = undefined
    }
  }
  if (quote !== undefined) return undefined
  return word === undefined ? words : [...words, word]
}
