/** What goes into a build: the images that a Containerfile names, and the archive of its context. */
import { execFileSync } from 'node:child_process'
import { chmodSync, mkdirSync, mkdtempSync, rmSync, symlinkSync, utimesSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { Readable } from 'node:stream'
import * as fc from 'fast-check'
import { expect, it, onTestFinished } from 'vitest'
import { redateTar } from '../../../../../agent/base/tar.ts'
import { basesOf, confine } from '../../../../../agent/features/apps/build/containerfile.ts'
import { packContext } from '../../../../../agent/features/apps/build/context.ts'
import { LOCK_MOUNT } from '../../../../../agent/features/apps/build/mounts.ts'
import { expectKnownSyntax } from '../../../../../agent/features/apps/build/old-podman.ts'

it('finds base images, but not stages or what only looks like an instruction', () => {
  const file = `# FROM comment
ARG V=1 REGISTRY="ghcr.io"
ARG UNSET
from --platform=linux/amd64 \\
  # between the lines
  $REGISTRY/a:$V as Build
RUN --network=none <<EOF python3
from os import path
EOF
COPY --from=tools:2 /a /b
COPY --from=0 /a /b
RUN --mount=type=bind,from=data:3,target=/d echo --from=no
FROM build
FROM scratch
FROM b:\${UNSET:-4}`
  expect(Object.values(basesOf(file, { V: '9' }))).toEqual(['ghcr.io/a:9', 'tools:2', 'data:3', 'b:4'])
})

it('accepts plain mounts, stages and here-documents', () => {
  const file = `ARG V=1\r
FROM --platform=$BUILDPLATFORM a:$V AS Build\r
RUN --mount=type=cache,id=npm,target=/root/.npm,sharing=locked \\\r
  --mount=target=/src docker run --mount=source=$X
RUN <<EOF python3
from os import path
EOF
FROM Build
COPY --from=0 --chown="$U:$G" /a /b
COPY --from=team/tools:2 /a /b`
  expect(() => confine(file)).not.toThrow()
})

it('gives Podman one instruction per line, and mounts that name no path of the machine', () => {
  const file = `# syntax=docker/dockerfile:1
from a AS _base
WORKDIR /app
FROM _base
RUN --mount=type=cache,target=/a/link,sharing=locked \\
  # between the lines
  --mount='src=./b/,dst=b' c \\
FROM d
RUN <<-A cat <<B
 # kept \\
\tA
B
COPY --from="other" /a /b \\`
  const { bound, write } = confine(file)
  expect([bound, basesOf(file, {})]).toEqual([['b'], { a: 'a', other: 'other' }])
  expect(write(() => 'DIGEST').replace(/[\da-f]{64}/, 'HASH')).toBe(`FROM a AS _base
WORKDIR /app
FROM _base
RUN --mount=type=cache,target=/a/link,id=HASH --mount=type=bind,source=./b/,target=/app/b --mount=type=secret,id=DIGEST ${LOCK_MOUNT} c FROM d
RUN eval "$(printf %b '\\0074\\0074-A cat \\0074\\0074B\\n # kept \\\\\\n\\0011A\\nB')"
COPY --from=other /a /b
`)
  expect(() => confine(`RUN ${'a \\\n'.repeat(40_000)}`).write(String)).toThrow('too long')
})

it.each([
  'RUN --mount=type=cache,id=../../home,target=/x true',
  'RUN --mount=type=cache,id=a,target=/$MORE true',
  'RUN --mount=type=bind,from=a,source=link,target=/x true',
  'RUN --mount=src=link,fr"om"=a,target=/x true',
  'RUN --mount=type=bind,type=cache,source=link,target=/x true',
  'RUN --mount=source=../a,target=/x true',
  'RUN --mount=target=/x,rw true\nRUN --mount=source=link,target=/x true',
  'RUN --mount=source=a/link,target=/x true\nRUN --mount=source=./a/,target=/x,ro=false true',
  'RUN \v--mount=type=cache,id=../a,target=/x true',
  'RUN --network=none\r--mount=type=cache,id=../a,target=/x true',
  'RUN true \\\\',
  'COPY <<EOF /a\nRUN --mount=target=/$x,rw true\nEOF',
  'COPY <<EOF /a\nRUN \\\n\v--mount=target=/x,rw true\nEOF',
  'COPY <<other /a\nFROM \\\nother',
  'RUN --mount=type=tmpfs,target=/ true',
  'FROM \u00a0other',
  'FROM a AS 123abc',
  'FROM a AS abc123\nCOPY --from=abc123 /a /b',
  'ONBUİLD RUN true',
  'RUN --mo"unt"=type=cache,id=../a,target=/x true',
  'RUN --mou\\\n# comment\nnt=type=cache,id=../a,target=/x true',
  'RUN --network=host true',
  'RUN --network="host" true',
  'RUN --security=insecure true',
  'RUN --device=/dev/kvm true',
  'COPY --chown="a b" --from=other /a /b',
  'COPY --from=$OTHER /a /b',
  'COPY --from=123 /a /b',
  'FROM a AS ABC123\nFROM abc123',
  'ONBUILD COPY --from=other /a /b',
  '\u0085COPY --from=other /a /b',
  '# escape=`',
])('refuses the step %j', (step) => {
  expect(() => confine(`FROM a\n${step}`)).toThrow(/could reach outside the build|is not an instruction/)
})

it('shows no Podman a here-document that it could read differently', () => {
  const written = (steps: string) => confine(`FROM a\n${steps}`).write(String).split('\n').slice(1, -1)
  for (const step of ['RUN echo "a <<b c" $(( 1 << n ))', 'RUN ["cat", "<<b"]', 'RUN cat << b\nFROM other\nb'])
    expect(written(`${step}\nUSER b`)).toEqual([expect.not.stringContaining('<<'), 'USER b'])
  expect(written('COPY --link a <<b /c/\nFROM other\nb')).toEqual([
    'COPY a /c/',
    expect.stringMatching(/^COPY --from=undernet-documents \/\w+\/b \/c\/$/),
  ])
  expect(() => written('RUN <<b\ntrue')).toThrow('has no end')
})

it('hands any script to the shell as it was written', async () => {
  const text = fc.string({ unit: fc.constantFrom(...'\\\'"`$%<0nc \t\né'.split('')), maxLength: 30 })
  await fc.assert(
    fc.property(text, (body) => {
      const [, step = ''] = confine(`FROM a\nRUN cat <<'E'\n${body}\nE`).write(String).split('\n')
      expect(String(execFileSync('sh', ['-c', step.slice('RUN '.length)]))).toBe(`${body}\n`)
    }),
    { numRuns: 30 },
  )
})

it.each([
  ['RUN --network=none true', '4.3.1', '4.9.3'],
  ['ADD --checksum=sha256:0 https://example.org/a /', '4.3.1', '4.9.3'],
  ['HEALTHCHECK --interval=1s --start-interval=1s CMD true', '4.9.3', '5.4.2'],
  ['ADD https://example.org/a.git#v1 /a', '4.9.3', '5.4.2'],
  ['COPY --chown=1 --exclude=a . /', '4.9.3', '5.4.2'],
  ['COPY --parents a/b /', '5.4.2', '5.8.2'],
  ['COPY --chmod=u+x a /', '5.8.2', '6.1.1'],
])('refuses %s for Podman %s, but not for %s', (step, older, newer) => {
  const file = confine(`FROM a\n${step}`).write(String)
  expect(() => expectKnownSyntax(file, { version: older })).toThrow(`Podman ${older} cannot build`)
  expect(() => expectKnownSyntax(file, { version: newer })).not.toThrow()
})

it('reads any text as a Containerfile', async () => {
  const word = fc.constantFrom(
    'FROM ',
    'ARG ',
    'RUN ',
    '<< a',
    '\n',
    '\\',
    '${',
    '}',
    ':-',
    '--from=',
    '__proto__',
    '"',
    'a',
  )
  await fc.assert(
    fc.property(fc.array(word), (words) => Object.values(basesOf(words.join(''), {})).every((one) => one !== '')),
  )
})

it('packs the same files into the same archive, which tar can read', async () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-context-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  const long = `src/${'ü'.repeat(90)}`
  const files = {
    '.dockerignore': '**/*.env\ncache\n!cache/a/kept',
    'src/.x.env': '',
    'cache/a/kept': '',
    'cache/b': '',
    [long]: 'x',
  }
  for (const [name, text] of Object.entries(files)) {
    mkdirSync(dirname(join(directory, name)), { recursive: true })
    writeFileSync(join(directory, name), text)
  }
  symlinkSync(long, join(directory, 'link'))
  const pack = async () =>
    Buffer.concat(await Array.fromAsync(packContext(directory, 'Containerfile', confine('FROM scratch'))))
  const input = await pack()
  const listed = execFileSync('tar', ['--quoting-style=literal', '-tvf', '-'], { input }).toString().trim().split('\n')
  const names = listed.map((line) => line.replace(/^.*\d\d:\d\d /, '')).slice(0, -2)
  expect(names).toEqual(['.dockerignore', 'cache/a/kept', `link -> ${long}`, 'src', long])
  utimesSync(join(directory, long), 1, 1)
  writeFileSync(join(directory, 'cache/b'), 'changed')
  expect((await pack()).equals(input)).toBe(true)
  chmodSync(join(directory, long), 0o600)
  expect((await pack()).equals(input)).toBe(false)

  const redated = Buffer.concat(await Array.fromAsync(redateTar(Readable.from([input]), Date.UTC(2027, 0, 4))))
  const list = (archive: Buffer) => String(execFileSync('tar', ['--utc', '-tvf', '-'], { input: archive }))
  expect(list(redated)).toBe(list(input).replaceAll('1980-01-02', '2027-01-04'))

  writeFileSync(join(directory, 'Containerfile.dockerignore'), 'src')
  expect(list(await pack())).not.toContain(':00 src')
})

it('refuses an ignore file that any user could have put beside a Containerfile in /tmp', async () => {
  const common = mkdtempSync(join(tmpdir(), 'undernet-context-'))
  onTestFinished(() => rmSync(common, { recursive: true }))
  chmodSync(common, 0o1777)
  const [project, file] = [join(common, 'project'), join(common, 'Containerfile')]
  mkdirSync(project)
  writeFileSync(`${file}.dockerignore`, '')
  await expect(packContext(project, file, confine('FROM scratch')).next()).rejects.toThrow('any user can add files')
})
