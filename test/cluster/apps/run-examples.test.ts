/**
 * The manual's blocks marked `<!-- run with Podman -->`, and the examples in --help of the commands for apps, typed word for word on a member
 * without Podman (except to build an image), in a directory with the files that they expect. Those of `agent volume` are in test/lab/volumes/volumes.test.ts.
 */
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { commands } from '../../../agent/commands.ts'
import { CommandLine } from '../../../agent/tools/cli/command-line.ts'
import { run } from '../../support/agents.ts'
import { linesMarked } from '../../support/manual.ts'
import { needs } from '../../support/needs.ts'
import { pushBusybox } from '../../support/podman.ts'
import { openRunLab, type RunLab } from './run-lab.ts'

const FILES: Readonly<Record<string, string>> = {
  'compose.yaml': 'services: { site: { image: team/app:1, stop_grace_period: 0s } }',
  Containerfile: 'FROM team/app:1\nENV SITE=1\n',
  'hello.nix': `derivation {
    name = "hello"; system = builtins.currentSystem; builder = "/bin/busybox";
    args = [ "sh" "-c" "/bin/busybox mkdir -p $out/bin; /bin/busybox cp /bin/busybox $out/bin; echo \\"#!$out/bin/busybox true\\" > $out/bin/hello; /bin/busybox chmod +x $out/bin/hello" ];
  }`,
}

const typed = linesMarked('run with Podman')
const declared = await new CommandLine(commands).withAllCommands()
const examples = (commands.groups.Apps ?? [])
  .filter((word) => word !== 'volume')
  .flatMap((word) =>
    [...declared.examples]
      .filter(([one]) => (one.parent?.parent ? one.parent : one).name() === word)
      .flatMap(([, all]) => all.map(([line]) => `agent ${line}`)),
  )

describe('typed as it stands', needs('rootless podman', 'nix'), () => {
  let net: RunLab
  let home: string

  beforeAll(async () => {
    net = await openRunLab()
    await pushBusybox(net.laptop, 'home/team/app:2')
    home = net.lab.path('project')
    mkdirSync(home)
    for (const [name, text] of Object.entries(FILES)) writeFileSync(join(home, name), text)
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  it.each([...typed, ...examples])('%s', async (line) => {
    const script = `agent() { ${net.lab.command.join(' ')} "$@"; }; cd ${home}; ${line}`
    const { socket } = line.startsWith('agent build . ') ? net.nas : net.laptop
    const env = { ...net.lab.env, UNDERNET_SOCKET: socket, NIX_CONFIG: 'sandbox = false\nsubstituters =' }
    const { code, stdout, stderr } = await run('bash', ['-eo', 'pipefail', '-c', script], env)
    expect(code, stderr + stdout).toBe(0)
  })
})
