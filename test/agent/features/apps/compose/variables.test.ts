/** Variables, env files and the splitting of commands, as the Compose specification has them. */
// biome-ignore-all lint/suspicious/noTemplateCurlyInString: they are compose's variables
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { Findings, showFinding } from '../../../../../agent/features/apps/compose/findings.ts'
import { interpolate, parseEnvFile } from '../../../../../agent/features/apps/compose/variables.ts'
import { splitWords } from '../../../../../agent/features/apps/compose/words.ts'

const SET = new Map([
  ['A', 'a'],
  ['EMPTY', ''],
  ['DOLLAR', '$A'],
])
const lookup = (name: string) => SET.get(name)
const soup = fc.string({ unit: fc.constantFrom(...'$${}:-+?A=\'"\\# \n'.split('')), maxLength: 40 })

function expand(text: string) {
  const said: string[] = []
  const say = (message: string) => void said.push(message)
  return { text: interpolate(text, lookup, { refuse: say, note: say }), said }
}

function envOf(text: string) {
  const findings = new Findings()
  const values = Object.fromEntries(parseEnvFile('.env', text, lookup, findings))
  return { values, refusals: findings.refusals.map(showFinding) }
}

describe('variables', () => {
  it.each([
    ['$A-${A}', 'a-a'],
    ['$$A $$$A $1 $', '$A $a $1 $'],
    ['${EMPTY:-b} ${EMPTY-b} ${NONE-b}', 'b  b'],
    ['${A:+b} ${EMPTY:+b} ${EMPTY+b} ${NONE+b}', 'b  b '],
    ['${NONE:-${NONE:-$A}}', 'a'],
    ['${NONE:-{"a":{}}}', '{"a":{}}'],
    ['${A:-${NONE:?unused}} ${EMPTY?unused}', 'a '],
    ['$DOLLAR', '$A'],
  ])('turns %s into %s', (text, expected) => expect(expand(text)).toEqual({ text: expected, said: [] }))

  it.each([
    ['$NONE', 'NONE is not set, so it is empty'],
    ['${EMPTY:?a password}', 'set EMPTY in .env or in the environment (a password)'],
    ['${A', 'is not closed'],
    ['${A/b/c}', 'is not a variable'],
    [`${'${N:-'.repeat(5_000)}${'}'.repeat(5_000)}`, 'nested too deeply'],
  ])('reports case %#', (text, message) => expect(expand(text).said).toEqual([expect.stringContaining(message)]))

  it('leaves any text as it is once its dollar signs are doubled', async () => {
    await fc.assert(fc.property(soup, (text) => expand(text.replaceAll('$', '$$$$')).text === text))
  })
})

describe('env files', () => {
  it('reads quotes, comments and earlier lines', () => {
    const text = `# c\r\nB=x # c\nexport C = x#y\nD="$B\\t\\$B \\"q\\"" # c\nE='$B\\t\\'s'\nF="two\nlines"\nA\nUNSET\nG=`
    expect(envOf(text)).toEqual({
      values: { B: 'x', C: 'x#y', D: 'x\t$B "q"', E: "$B\\t's", F: 'two\nlines', A: 'a', G: '' },
      refusals: [],
    })
  })

  it('has Docker’s rarer rules', () => {
    const { values } = envOf('B= #b\nC=c\t#c\nD="\\a\\0101" E=e\nÄ=1')
    expect(values).toEqual({ B: '#b', C: 'c\t#c', D: '\x07A', E: 'e', Ä: '1' })
  })

  it('refuses by line', () => {
    expect(envOf('B=1\nnot a variable\nC="open\n').refusals).toEqual([
      '.env:2: expected NAME=VALUE',
      '.env:3: C: the quote " is not closed',
    ])
  })

  it('stops values that double, and survives any text', async () => {
    expect(envOf(`B=bb\n${'B=$B$B\n'.repeat(100)}`).refusals[0]).toMatch(/is longer than/)
    await fc.assert(fc.property(soup, (text) => void envOf(`B=${text}`)))
  })
})

describe('commands', () => {
  it.each([
    [`sh -c "a 'b' \\"c\\""\n  x\\ y '' '\\'`, { words: ['sh', '-c', `a 'b' "c"`, 'x y', '', '\\'] }],
    [`printf "a\\nb\\tc\\d" '\\n'`, { words: ['printf', 'a\nb\tcd', '\\n'] }],
    ['echo $(date "+%F") `a b`', { words: ['echo', '$(date "+%F")', '`a b`'] }],
    ['a 2>b', { words: ['a'], dropped: '>b' }],
    ['a "2">b', { words: ['a', '2'], dropped: '>b' }],
    ['echo "open', 'has a quote that is not closed'],
    ['echo \\', 'ends with a backslash'],
  ])('split %s as Docker does', (text, expected) => expect(splitWords(text)).toEqual(expected))

  it('come back as they were quoted', async () => {
    const quoted = (word: string) => `'${word.replaceAll("'", `'\\''`)}'`
    await fc.assert(
      fc.property(fc.array(soup), (words) => {
        expect(splitWords(words.map(quoted).join(' '))).toEqual({ words })
      }),
    )
  })
})
