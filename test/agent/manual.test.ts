/** What holds for the manual without running it. */
import { existsSync, globSync, readFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import type { Command } from 'commander'
import { expect, it } from 'vitest'
import { commands } from '../../agent/commands.ts'
import { CommandLine } from '../../agent/tools/cli/command-line.ts'
import manifest from '../../package.json' with { type: 'json' }
import { PAGES } from '../support/manual.ts'

const documents = globSync(['*.md', '{.github,docs,protocols}/**/*.md'])
const textOf = (page: string) => readFileSync(page, 'utf8')
const proseOf = (page: string) => textOf(page).replace(/^```.*?^```$/gms, '')

it('has a README of at most 8 KB, which leads to every page', () => {
  expect(Buffer.byteLength(textOf('README.md'))).toBeLessThanOrEqual(8_000)
  expect(globSync('docs/**/*.md').filter((page) => !textOf('README.md').includes(`(${page})`))).toEqual([])
})

it('has no link to a missing file or heading', () => {
  const anchorsOf = (page: string) =>
    [...proseOf(page).matchAll(/^#+ (.*)/gm)].map(([, title = '']) =>
      title
        .toLowerCase()
        .replace(/[^\w -]/g, '')
        .replaceAll(' ', '-'),
    )
  const broken = documents.flatMap((page) =>
    [
      ...proseOf(page)
        .replace(/`.*?`/g, '')
        .matchAll(/\]\((?!https?:)([^)#\s]*)(?:#([^)]+))?\)/g),
    ].flatMap(([link, file, anchor]) => {
      const target = file ? join(dirname(page), file) : page
      return existsSync(target) && (anchor === undefined || anchorsOf(target).includes(anchor))
        ? []
        : `${page}: ${link}`
    }),
  )
  expect(broken).toEqual([])
})

it('names only commands and flags that exist', async () => {
  const { program } = await new CommandLine(commands).withAllCommands()
  const below = (command: Command, word = '') =>
    command.commands.find((one) => [one.name(), ...one.aliases()].includes(word))
  const isKnown = (line: string) => {
    const [first, second] = line.split(' ')
    const top = below(program, first)
    if (top === undefined) return false
    const command = below(top, second) ?? top
    if (command.commands.length > 0 && command.registeredArguments.length === 0 && /^[a-z]/.test(second ?? ''))
      return false
    const known = [command, top, program].flatMap(({ options }) => options.map(({ long }) => long))
    return (line.split(' -- ')[0]?.match(/(?<= )--[\w-]+/g) ?? []).every(
      (flag) => flag === '--help' || known.includes(flag),
    )
  }
  const unknown = PAGES.flatMap((page) =>
    [...proseOf(page).matchAll(/`(?:sudo )?agent ([a-z][^`&|]*)/g)].flatMap(([, line = '']) =>
      isKnown(line.replace(/\s+/g, ' ').trim()) ? [] : `${page}: agent ${line}`,
    ),
  )
  expect(unknown).toEqual([])
})

it('has this version at the top of the changelog', () => {
  expect(/^## (\S+)/m.exec(textOf('CHANGELOG.md'))?.[1]).toBe(manifest.version)
})
