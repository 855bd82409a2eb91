/**
 * Every block of shell in the manual, run in its order on machines in boxes, word for word. A comment above a block says where:
 *
 *   <!-- run on nas -->                       line by line, each of which has to succeed
 *   <!-- run on nas and laptop -->            at once
 *   <!-- run on nas, going on -->             one line that goes on while the next blocks run
 *   <!-- run on nas, with what was printed before as input -->
 *   <!-- run on nas, where BECAUSE: COMMAND -->          another command in place of the block
 *   <!-- run with Podman -->                  by test/cluster/apps/run-examples.test.ts, since a box cannot run a rootless one
 *   <!-- run with volumes -->                 by volumes.test.ts, which has root helpers
 *   <!-- run with the VPN -->                 by vpn.test.ts, which has its helpers
 *   <!-- not run: BECAUSE -->
 *
 * A block without such a comment fails, and so does one that nobody can run.
 */
import { writeFileSync } from 'node:fs'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { loadConfig } from '../../../agent/features.ts'
import { parsePolicy } from '../../../protocols/membership/policy-text.ts'
import { IS_BOOTED, Kind } from '../../machines/booted-box.ts'
import { Bundle, type Outcome, until } from '../../support/agents.ts'
import { BLOCKS, linesOf } from '../../support/manual.ts'
import { needs } from '../../support/needs.ts'
import { NixClosure } from '../../support/nix-paths.ts'
import { type Box, Boxes } from '../boxes.ts'

/** As the command line says that something is not there: what was done a moment ago on the other machine may not have arrived. */
const EXIT_NOT_FOUND = 5
/** As Podman says the same. */
const NO_SUCH_IMAGE = /name unknown/
const SHELLS = ['sh', 'console', 'bash']
/** As one reads them. */
const PATH_OF_HELLO = '/nix/store/…-hello'

const shellBlocks = BLOCKS.filter(({ language }) => SHELLS.includes(language))

/** What a comment says. */
function wayOf(comment = ''): { machines: string[]; how: string; command?: string | undefined } | 'not run' {
  if (/^(not run: .{10,}|run with (Podman|volumes|the VPN)$)/.test(comment)) return 'not run'
  const [, machines, how = '', command] =
    /^run on ([a-z]+(?: and [a-z]+)*)(?:, ([^:]+))?(?:: (.+))?$/.exec(comment) ?? []
  if (machines === undefined) throw new Error(`a block of the manual says "${comment}", which nobody understands`)
  return { machines: machines.split(' and '), how, command }
}

describe('the manual', needs('namespaces', 'nix', 'curl', 'jq', 'python3', 'podman', 'dig'), () => {
  const stack = new AsyncDisposableStack()
  let boxes: Boxes
  let bundle: Bundle
  let closure: NixClosure
  let printed = ''

  beforeAll(async () => {
    bundle = stack.use(await Bundle.build())
    closure = stack.use(await NixClosure.make({ name: 'hello' }))
    boxes = stack.use(await Boxes.start(['nas', 'laptop'], { ownNix: ['laptop'], Kind }))
    await furnish(boxes.get('nas'), boxes.get('laptop'), closure)
  })
  afterAll(() => stack.disposeAsync())

  it('has a comment above each block of shell that says where it is run, or why it is not', () => {
    expect(shellBlocks.length).toBeGreaterThan(15)
    for (const { comment } of shellBlocks) wayOf(comment)
  })

  it.each(shellBlocks.filter(({ comment }) => wayOf(comment) !== 'not run'))('$page:$line: $title', async (block) => {
    const way = wayOf(block.comment)
    if (way === 'not run') return
    const { machines, how, command } = way
    const lines = command === undefined ? linesOf(block.text) : [command]
    const outputs = await Promise.all(machines.map((name) => runBlock(boxes.get(name), lines, how)))
    printed = outputs.join('')
  })

  it.each(BLOCKS.filter(({ language }) => language === 'toml'))('$page:$line: $title', ({ text }) => {
    if (text.includes('[[grants]]')) return expect(parsePolicy(text).length).toBeGreaterThan(0)
    const file = boxes.get('nas').path('/root/agent.toml')
    writeFileSync(file, text)
    expect(loadConfig({ env: {}, file }).entries.some(({ origin }) => origin === 'file')).toBe(true)
  })

  async function runBlock(box: Box, lines: string[], how: string): Promise<string> {
    if (how === 'going on') {
      expect(lines).toHaveLength(1)
      await box.goOn(asMeant(lines[0] ?? ''))
      return ''
    }
    const input = how.startsWith('with what was printed') ? printed : ''
    if (lines.some((line) => line.includes('old-laptop'))) await addOldLaptop(boxes)
    let last = ''
    for (const line of lines) last = (await succeeds(box, asMeant(line), input)).stdout
    return last
  }

  /** The command of a bundle, and what stands for the names of the day. */
  function asMeant(line: string): string {
    const agent = `${process.execPath} ${bundle.entry}`
    // Only a machine that boots can install the package.
    const typed = IS_BOOTED
      ? line
      : line
          .replace('apt install ./undernet_*.deb', `${agent} install`)
          .replace('apt remove --yes undernet', 'agent uninstall')
    return typed.replaceAll(PATH_OF_HELLO, closure.root)
  }

  async function succeeds(box: Box, line: string, input: string): Promise<Outcome> {
    let outcome: Outcome | undefined
    await until(
      async () => {
        outcome = await box.type(line, input)
        return outcome.code !== EXIT_NOT_FOUND && !(outcome.code !== 0 && NO_SUCH_IMAGE.test(outcome.stderr))
      },
      { what: () => `${line} on ${box.name}: ${outcome?.stderr}` },
    )
    if (outcome?.code !== 0) throw new Error(`${line}\non ${box.name} ended with ${outcome?.code}: ${outcome?.stderr}`)
    return outcome
  }
})

/** What somebody has who reads this: a build of Nix, some files, an application, an image. */
async function furnish(nas: Box, laptop: Box, closure: NixClosure): Promise<void> {
  for (const box of [nas, laptop]) box.file('/etc/nix/nix.conf', 'sandbox = false\nsubstituters =\n')
  nas.file('/root/photos/beach.jpg', 'sand\n')
  nas.file('/root/notes.pdf', 'notes\n')
  nas.file('/root/pass', 'correct horse battery staple\n')
  nas.file('/root/www/health', 'well\n')
  nas.file('/root/www/index.html', 'the application\n')
  const root = 'mkdir -p image/bin && cp /bin/busybox image/bin/sh && tar cf image.tar -C image .'
  await nas.addResult(closure)
  const steps = [`${root} && podman import -q -c 'CMD ["/bin/sh","-c","echo it runs"]' image.tar localhost/app:1`]
  const done = await Promise.all(steps.map((step) => nas.type(step)))
  expect(done.map(({ code, stderr }) => [code, stderr])).toEqual(steps.map(() => [0, expect.anything()]))
  await nas.goOn('python3 -u -m http.server 8080 --bind 127.0.0.1 --directory www', /Serving/)
}

/** A member that is not needed any more: a second agent on the laptop. */
async function addOldLaptop(boxes: Boxes): Promise<void> {
  const laptop = boxes.get('laptop')
  const off = '--http off --proxy off --dns off --lanes off --no-mdns --no-open'
  const own = '--state old --socket old.sock --listen /ip4/0.0.0.0/tcp/7577'
  await laptop.goOn(`agent start ${own} ${off}`, /agent\.started/)
  const { stdout } = await boxes.get('nas').type('agent invite')
  const joined = await laptop.type('agent join --as old-laptop --socket old.sock', stdout)
  expect(joined.code, joined.stderr).toBe(0)
}
