/** The manual's pages in the order of the README's table, and their blocks of code, which tests run. lab/manual/manual.test.ts explains the comments. */
import { readFileSync } from 'node:fs'

export type Block = { page: string; line: number; title: string; language: string; text: string; comment?: string }

const readme = readFileSync('README.md', 'utf8')
const listed = [...readme.slice(readme.indexOf('## The manual')).matchAll(/\]\((docs\/[^)#]+\.md)\)/g)]

export const PAGES = ['README.md', ...listed.map(([, page = '']) => page)]

export const BLOCKS = PAGES.filter((page) => !page.startsWith('docs/reference/')).flatMap((page) => {
  const whole = readFileSync(page, 'utf8')
  return [...whole.matchAll(/(?:<!-- ((?:(?!-->).)+) -->\n)?^```(\w*)\n(.*?)^```$/gms)].map(
    ({ index, 1: comment, 2: language = '', 3: text = '' }): Block => {
      const [title = ''] = text.split('\n', 1)
      return { page, line: whole.slice(0, index).split('\n').length, title, language, text, comment }
    },
  )
})

/** The commands of a block, one a line. What follows a # is for readers, and bash agrees. */
export function linesOf(text: string): string[] {
  return text
    .replaceAll('\\\n', ' ')
    .split('\n')
    .filter((line) => line.trim() !== '' && !line.startsWith('#'))
}

/** The commands of all blocks that have this comment. */
export function linesMarked(comment: string): string[] {
  const lines = BLOCKS.filter((one) => one.comment === comment).flatMap(({ text }) => linesOf(text))
  if (lines.length === 0) throw new Error(`the manual has no block marked "${comment}"`)
  return lines
}
